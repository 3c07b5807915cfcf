//! Runs the CUDA launch code of `src/cuda/` on the host executor, with the same parameters, grids and scratch memory as on a
//! GPU. Results for the cases of `tests/support/cases.py` are compared with an fp64 CPU reference.

mod blocks;
mod decoder;
mod int8;

#[cfg(feature = "cuda")]
use super::ptx;
use super::{build, sampling::sample};
use crate::cuda::{Launch, Machine, buffer, experts, kernel_names, lora, lora::Mask, sparse, wire};
use crate::error::{Error, Result};
use crate::ops::arguments::Gradients;
use crate::ops::lora::{lora_backward, lora_expand, lora_experts, lora_linear, lora_shrink};
use crate::ops::sync::{
    buffer_variance, sideband_accumulate, sideband_drain, sideband_stats, sparse_add,
    sparse_format, sparse_pack, wire_pack, wire_unpack,
};
use crate::tensor::{DType, DenseProduct, Device, Element, MatMut, StackMut, TensorMut, TensorRef};
use half::{bf16, f16};
use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int, c_uint, c_void};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

// ---- the emulated device ----

type SimtLaunch = unsafe extern "C" fn(
    *const c_char,
    *const c_uint,
    c_uint,
    usize,
    *const c_void,
    usize,
    c_int,
    *mut c_char,
    usize,
) -> c_int;

/// Takes the name of a kernel or of its file. Only a device runs the instructions of `kernels/hopper.cuh`.
fn is_emulated(name: &str) -> bool {
    !name.contains("hopper")
}

/// Writes the header that tests/kernels/executor.cpp includes, and returns its folder.
fn every_kernel() -> &'static str {
    let folder = concat!(env!("OUT_DIR"), "/every_kernel");
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/kernels")).unwrap();
    let mut files: Vec<String> = files
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.ends_with(".cu") && is_emulated(name))
        .collect();
    files.sort();
    let includes = files.iter().map(|name| format!("#include \"{name}\"\n"));
    let names = kernel_names().into_iter().filter(|name| is_emulated(name));
    let names = names.map(|name| format!(" X({name})"));
    let text = includes.collect::<String>()
        + "#define EVERY_KERNEL(X)"
        + &names.collect::<String>()
        + "\n";
    let header = Path::new(folder).join("every_kernel.h");
    if std::fs::read_to_string(&header).ok().as_ref() != Some(&text) {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(header, text).unwrap();
    }
    folder
}

/// Idle executors. Each runs one launch at a time and keeps its state in a private copy of the library.
static IDLE: Mutex<Vec<SimtLaunch>> = Mutex::new(Vec::new());

fn another_executor() -> SimtLaunch {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    static COPIES: AtomicUsize = AtomicUsize::new(0);
    let library = LIBRARY.get_or_init(|| {
        let flags = ["-O1", "-fPIC", "-shared", "-fvisibility=hidden", "-I"];
        build::build("executor", ".so", &[&flags[..], &[every_kernel()]].concat())
    });
    let number = COPIES.fetch_add(1, Ordering::Relaxed);
    let copy = library.with_extension(format!("{}-{number}.so", std::process::id()));
    std::fs::copy(library, &copy).unwrap();
    // SAFETY: our own library, whose initialisers only fill tables; leaked, so the symbol stays valid.
    let loaded = Box::leak(Box::new(
        unsafe { libloading::Library::new(&copy) }.unwrap(),
    ));
    std::fs::remove_file(copy).unwrap();
    // SAFETY: the type is that of `simt_launch` in tests/kernels/executor.cpp.
    *unsafe { loaded.get::<SimtLaunch>(b"simt_launch\0") }.unwrap()
}

struct Executor {
    code: Code,
    scratch: RefCell<Vec<Vec<u128>>>,
    /// The launched kernels, without dtype and size suffixes.
    kernels: RefCell<Vec<String>>,
    seed: c_int,
    processors: usize,
}

/// Which form of the kernels runs.
#[derive(Clone, Copy)]
enum Code {
    /// The C++ source, run by `kernels/simt.h`.
    Source,
    /// The PTX that nvcc generated for this architecture.
    #[cfg(feature = "cuda")]
    Ptx(u32),
}

/// Shortens "tsugi_lora_experts_shrink_bf16_f32_r16" to "experts_shrink".
fn stem(kernel: &str) -> String {
    let parts = kernel.trim_start_matches("tsugi_lora_").split('_');
    let words = parts.take_while(|part| !part.contains(|c: char| c.is_ascii_digit()));
    words.collect::<Vec<_>>().join("_")
}

impl Default for Executor {
    /// A small device, so that small cases are split and fill it.
    fn default() -> Self {
        Executor {
            code: Code::Source,
            scratch: RefCell::default(),
            kernels: RefCell::default(),
            seed: 0,
            processors: 16,
        }
    }
}

impl Machine for Executor {
    unsafe fn launch(&self, op: &'static str, launch: &Launch<'_>) -> Result<()> {
        #[cfg(feature = "cuda")]
        if let Code::Ptx(architecture) = self.code {
            self.kernels.borrow_mut().push(stem(launch.kernel));
            // SAFETY: guaranteed by the caller.
            unsafe { ptx::run(architecture, launch) };
            return Ok(());
        }
        let idle = IDLE.lock().unwrap().pop();
        let run = idle.unwrap_or_else(another_executor);
        let name = CString::new(launch.kernel).unwrap();
        let grid = launch.grid.map(|n| n as c_uint);
        let mut fault = [0u8; 400];
        self.kernels.borrow_mut().push(stem(launch.kernel));
        // SAFETY: guaranteed by the caller; the executor checks the size of the parameters.
        let failed = unsafe {
            run(
                name.as_ptr(),
                grid.as_ptr(),
                launch.threads as c_uint,
                launch.shared,
                launch.params,
                launch.params_bytes,
                self.seed,
                fault.as_mut_ptr().cast(),
                fault.len(),
            )
        };
        IDLE.lock().unwrap().push(run);
        if failed == 0 {
            return Ok(());
        }
        let end = fault.iter().position(|b| *b == 0).unwrap();
        Err(Error::Cuda {
            op,
            what: String::from_utf8_lossy(&fault[..end]).into_owned(),
        })
    }

    fn scratch(&self, _op: &'static str, bytes: usize) -> Result<*mut c_void> {
        // All ones is NaN in every dtype, so uninitialized memory cannot pass as a result.
        let mut memory = vec![u128::MAX; bytes.div_ceil(16)];
        let address = memory.as_mut_ptr().cast();
        self.scratch.borrow_mut().push(memory);
        Ok(address)
    }

    fn processors(&self) -> usize {
        self.processors
    }

    /// Matches an H100.
    fn shared_memory(&self) -> usize {
        228 * 1024
    }

    fn dense_product(&self, op: &'static str, product: &DenseProduct) -> Result<()> {
        crate::cpu::dense::dense_product(op, product)
    }
}

// ---- tensors ----

trait Float: Element {
    fn narrow(value: f64) -> Self;
    fn wide(self) -> f64;
    const TOLERANCE: f64;
}
macro_rules! float {
    ($type:ty, $narrow:expr, $wide:expr, $tolerance:expr) => {
        impl Float for $type {
            fn narrow(value: f64) -> Self {
                ($narrow)(value)
            }
            fn wide(self) -> f64 {
                ($wide)(self)
            }
            const TOLERANCE: f64 = $tolerance;
        }
    };
}
// As in tests/support/cases.py; sums of sums in fp32 may lose a little more than one rounding.
float!(f32, |v| v as f32, f64::from, 4e-6);
float!(f64, |v| v, |v| v, 1e-13);
float!(bf16, bf16::from_f64, bf16::to_f64, 4e-3);
float!(f16, f16::from_f64, f16::to_f64, 6e-4);

struct Tensor<E> {
    data: Vec<E>,
    sizes: Vec<i64>,
    strides: Vec<i64>,
}

impl<E: Float> Tensor<E> {
    fn filled(sizes: &[usize], value: impl Fn(usize) -> f64) -> Self {
        let mut strides = vec![1i64; sizes.len()];
        for i in (0..sizes.len().saturating_sub(1)).rev() {
            strides[i] = strides[i + 1] * sizes[i + 1].max(1) as i64;
        }
        Tensor {
            data: (0..sizes.iter().product())
                .map(|i| E::narrow(value(i)))
                .collect(),
            sizes: sizes.iter().map(|s| *s as i64).collect(),
            strides,
        }
    }
    fn noise(sizes: &[usize], seed: usize, scale: f64) -> Self {
        Self::filled(sizes, |i| {
            let hash = ((i + 1).wrapping_mul(2_654_435_761) ^ seed.wrapping_mul(40_503)) % 10_007;
            scale * (hash as f64 / 5_003.5 - 1.0)
        })
    }
    /// Returns an output tensor filled with NaN.
    fn unwritten(sizes: &[usize]) -> Self {
        Self::filled(sizes, |_| f64::NAN)
    }
    fn unwritten_like(&self) -> Self {
        let sizes: Vec<usize> = self.sizes.iter().map(|s| *s as usize).collect();
        Self::unwritten(&sizes)
    }
    fn exact(&self) -> Tensor<f64> {
        let sizes: Vec<usize> = self.sizes.iter().map(|s| *s as usize).collect();
        Tensor::filled(&sizes, |i| self.data[i].wide())
    }
    fn view(&self) -> TensorRef<'_> {
        // SAFETY: the vector has the shape it was made with and outlives the view.
        unsafe {
            TensorRef::new(
                self.data.as_ptr().cast(),
                &self.sizes,
                &self.strides,
                E::DTYPE,
                Device::Cpu,
            )
        }
    }
    fn view_mut(&mut self) -> TensorMut<'_> {
        // SAFETY: as in `view`, and the borrow is exclusive.
        unsafe {
            TensorMut::new(
                self.data.as_mut_ptr().cast(),
                &self.sizes,
                &self.strides,
                E::DTYPE,
                Device::Cpu,
            )
        }
    }
    fn rows(&mut self) -> MatMut {
        self.view_mut().rows().unwrap()
    }
}

/// A column slice of a wider matrix, so that its rows are unaligned.
struct Among<E> {
    all: Tensor<E>,
    sizes: [i64; 2],
}

impl<E: Float> Among<E> {
    /// Pads with one column on the left and two on the right.
    fn others(own: &Tensor<E>) -> Self {
        let [rows, columns] = [own.sizes[0] as usize, own.sizes[1] as usize];
        let width = columns + 3;
        let all = Tensor::filled(&[rows, width], |i| match i % width {
            column if (1..=columns).contains(&column) => {
                own.data[i / width * columns + column - 1].wide()
            }
            _ => f64::NAN,
        });
        let sizes = [own.sizes[0], own.sizes[1]];
        Among { all, sizes }
    }
    fn view(&self) -> TensorRef<'_> {
        let first = self.all.data.as_ptr().wrapping_add(1).cast();
        // SAFETY: the columns lie inside the wider matrix, which outlives the view.
        unsafe { TensorRef::new(first, &self.sizes, &self.all.strides, E::DTYPE, Device::Cpu) }
    }
}

fn views<E: Float>(tensors: &[Tensor<E>]) -> Vec<TensorRef<'_>> {
    tensors.iter().map(Tensor::view).collect()
}

fn close<E: Float>(what: &str, got: &Tensor<E>, want: &Tensor<f64>) {
    assert_eq!(got.data.len(), want.data.len(), "{what}");
    let norm = want.data.iter().map(|v| v * v).sum::<f64>().sqrt();
    let error = got
        .data
        .iter()
        .zip(&want.data)
        .map(|(g, w)| (g.wide() - w).powi(2))
        .sum::<f64>()
        .sqrt();
    assert!(
        error <= E::TOLERANCE * norm,
        "{what}: relative error {:.2e}",
        error / norm
    );
}

// ---- cases ----

#[derive(Debug, Clone)]
struct Case {
    rows: usize,
    inputs: usize,
    outputs: usize,
    ranks: Vec<usize>,
    p: f64,
}

/// The list of tests/support/cases.py, and one call that is large enough to be split.
fn cases() -> Vec<Case> {
    let text = include_str!("../support/cases.py");
    let list = text.split_once("CASES = [").unwrap().1;
    let list = list.split_once("\n]").unwrap().0;
    let mut cases: Vec<Case> = list.lines().filter_map(parse).collect();
    assert!(cases.len() >= 13, "{}", cases.len());
    cases.push(Case {
        rows: 300,
        inputs: 1100,
        outputs: 600,
        ranks: vec![16, 16],
        p: 0.1,
    });
    cases.push(Case {
        rows: 9,
        inputs: 40,
        outputs: 70,
        ranks: vec![64, 64, 20],
        p: 0.0,
    });
    cases
}

/// `Case((2, 65), 127, 129, (3, 8, 1), 0.5),`, where a tuple may be repeated: `(16,) * 4`.
fn parse(line: &str) -> Option<Case> {
    let inside = line
        .trim()
        .strip_prefix("Case(")?
        .trim_end_matches(',')
        .strip_suffix(')')?;
    let numbers = |text: &str| -> Vec<usize> {
        text.split(',')
            .filter_map(|n| n.trim().parse().ok())
            .collect()
    };
    let (lead, rest) = inside.strip_prefix('(')?.split_once(')')?;
    let (middle, rest) = rest.split_once('(')?;
    let (ranks, rest) = rest.split_once(')')?;
    let (repeat, p) = match rest.split_once(',') {
        Some((repeat, p)) => (repeat, p.trim().parse().ok()?),
        None => (rest, 0.0),
    };
    let times = repeat
        .trim()
        .strip_prefix("* ")
        .map_or(1, |n| n.parse().unwrap());
    let sizes = numbers(middle);
    Some(Case {
        rows: numbers(lead).iter().product(),
        inputs: sizes[0],
        outputs: sizes[1],
        ranks: numbers(ranks).repeat(times),
        p,
    })
}

const RNG: [i64; 2] = [-0x1234_5678_9abc_def0, 3 << 32 | 5];

fn rng() -> Tensor64 {
    Tensor64
}

/// (seed, offset) as a tensor.
struct Tensor64;
impl Tensor64 {
    fn view(&self) -> TensorRef<'static> {
        // SAFETY: two static int64 values.
        unsafe {
            TensorRef::new(
                RNG.as_ptr().cast(),
                &[2],
                &[1],
                crate::tensor::DType::I64,
                Device::Cpu,
            )
        }
    }
}

fn mask(case: &Case) -> Mask {
    mask_of(case.p)
}

fn mask_of(p: f64) -> Mask {
    let rng: *const u8 = if p > 0.0 {
        rng().view().data()
    } else {
        std::ptr::null()
    };
    Mask::new(p, rng)
}

fn expand_call<X: Float, P: Float>(
    y: &Tensor<X>,
    h: &TensorRef<'_>,
    b: &[Tensor<P>],
    scaling: &[f64],
) -> lora_expand::Call {
    lora_expand::check("test", &y.view(), h, &views(b), scaling).unwrap()
}

fn onto_itself<X: Float>(machine: &Executor, call: &lora_expand::Call, y: &mut Tensor<X>) {
    lora::lora_expand(machine, call, y.rows()).unwrap();
}

/// The gradients of x, A, B and the row weights.
type Gradient<X, P> = (Tensor<X>, Vec<Tensor<P>>, Vec<Tensor<P>>, Tensor<X>);

struct Call<X, P> {
    x: Tensor<X>,
    weight: Tensor<X>,
    bias: Tensor<X>,
    base: Tensor<X>,
    grad: Tensor<X>,
    h: Tensor<P>,
    a: Vec<Tensor<P>>,
    b: Vec<Tensor<P>>,
    scaling: Vec<f64>,
    weights: Option<Tensor<X>>,
}

/// Weights for each row and adapter, of which some are 0 and some 1.
fn row_weights<X: Float>(rows: usize, adapters: usize) -> Tensor<X> {
    let noise = Tensor::<X>::noise(&[rows, adapters], 50, 1.0);
    Tensor::filled(&[rows, adapters], |i| match i % 5 {
        0 | 1 => 0.0,
        2 => 1.0,
        _ => noise.data[i].wide(),
    })
}

impl<X: Float, P: Float> Call<X, P> {
    fn weighted(self) -> Self {
        let (rows, adapters) = (self.x.sizes[0] as usize, self.a.len());
        Call {
            weights: Some(row_weights(rows, adapters)),
            ..self
        }
    }

    fn of(case: &Case) -> Self {
        let (m, i, o) = (case.rows, case.inputs, case.outputs);
        let total: usize = case.ranks.iter().sum();
        let fan_in = (i.max(1) as f64).powf(-0.5);
        Call {
            x: Tensor::noise(&[m, i], 1, 1.0),
            weight: Tensor::noise(&[o, i], 2, fan_in),
            bias: Tensor::noise(&[o], 3, 1.0),
            base: Tensor::noise(&[m, o], 4, 1.0),
            grad: Tensor::noise(&[m, o], 5, 1.0),
            h: Tensor::noise(&[m, total], 6, 1.0),
            a: case
                .ranks
                .iter()
                .enumerate()
                .map(|(k, r)| Tensor::noise(&[*r, i], 10 + k, fan_in))
                .collect(),
            b: case
                .ranks
                .iter()
                .enumerate()
                .map(|(k, r)| Tensor::noise(&[o, *r], 30 + k, 0.5))
                .collect(),
            scaling: (0..case.ranks.len())
                .map(|k| 2.0 / (k + 1) as f64)
                .collect(),
            weights: None,
        }
    }

    fn exact(&self) -> Call<f64, f64> {
        Call {
            x: self.x.exact(),
            weight: self.weight.exact(),
            bias: self.bias.exact(),
            base: self.base.exact(),
            grad: self.grad.exact(),
            h: self.h.exact(),
            a: self.a.iter().map(Tensor::exact).collect(),
            b: self.b.iter().map(Tensor::exact).collect(),
            scaling: self.scaling.clone(),
            weights: self.weights.as_ref().map(Tensor::exact),
        }
    }

    /// Y and H, on the executor or, without one, on the CPU.
    fn apply(&self, case: &Case, on: Option<&Executor>, linear: bool) -> (Tensor<X>, Tensor<P>) {
        let mut y = Tensor::<X>::unwritten(&[case.rows, case.outputs]);
        let mut h = Tensor::<P>::unwritten(&[case.rows, case.ranks.iter().sum()]);
        let call = lora_linear::check(&lora_linear::Args {
            base: (!linear).then(|| self.base.view()),
            x: self.x.view(),
            weight: linear.then(|| self.weight.view()),
            quantized: None,
            bias: linear.then(|| self.bias.view()),
            a: &views(&self.a),
            b: &views(&self.b),
            scaling: &self.scaling,
            dropout_p: case.p,
            rng: (case.p > 0.0).then(|| rng().view()),
            row_weights: self.weights.as_ref().map(Tensor::view),
            every_row: true,
            allow_int8: false,
            balance: Default::default(),
        })
        .unwrap();
        match on {
            Some(machine) => {
                let (y, h) = (y.rows(), h.rows());
                lora::lora_apply(machine, "test", &call, mask(case), y, h).unwrap();
            }
            None => call.run(y.rows(), h.rows()).unwrap(),
        }
        (y, h)
    }

    fn pieces(&self, case: &Case, on: Option<&Executor>) -> (Tensor<P>, Tensor<X>) {
        let mut h = Tensor::<P>::unwritten(&[case.rows, case.ranks.iter().sum()]);
        let random = (case.p > 0.0).then(|| rng().view());
        let call =
            lora_shrink::check(&self.x.view(), &views(&self.a), case.p, random.as_ref()).unwrap();
        match on {
            Some(machine) => lora::lora_shrink(machine, &call, mask(case), h.rows()).unwrap(),
            None => call.run(h.rows()).unwrap(),
        }
        let mut y = Tensor::<X>::filled(&[case.rows, case.outputs], |i| self.base.data[i].wide());
        let wider = Among::others(&self.h);
        let call = expand_call(&y, &wider.view(), &self.b, &self.scaling);
        match on {
            Some(machine) => onto_itself(machine, &call, &mut y),
            None => call.run(y.rows()).unwrap(),
        }
        (h, y)
    }

    /// Computes all gradients. If `onto`, dX is accumulated into a buffer that holds X.
    fn backward(
        &self,
        case: &Case,
        on: Option<&Executor>,
        with_weight: bool,
        onto: bool,
    ) -> Gradient<X, P> {
        let mut dw =
            Tensor::<X>::unwritten(&[self.weights.iter().count() * case.rows, self.a.len()]);
        let mut dx = match onto {
            true => Tensor::<X>::filled(&[case.rows, case.inputs], |i| self.x.data[i].wide()),
            false => Tensor::<X>::unwritten(&[case.rows, case.inputs]),
        };
        let like = |sizes: [usize; 2]| Tensor::<P>::unwritten(&sizes);
        let mut da: Vec<_> = case.ranks.iter().map(|r| like([*r, case.inputs])).collect();
        let mut db: Vec<_> = case
            .ranks
            .iter()
            .map(|r| like([case.outputs, *r]))
            .collect();
        let call = lora_backward::check(&lora_backward::Args {
            grad: self.grad.view(),
            x: Some(self.x.view()),
            h: Some(self.h.view()),
            weight: with_weight.then(|| self.weight.view()),
            quantized: None,
            a: &views(&self.a),
            b: &views(&self.b),
            scaling: &self.scaling,
            dropout_p: case.p,
            rng: (case.p > 0.0).then(|| rng().view()),
            row_weights: self.weights.as_ref().map(Tensor::view),
            need_a: true,
            need_b: true,
            need_weights: self.weights.is_some(),
            allow_int8: false,
        })
        .unwrap();
        let out = Gradients {
            x: Some(dx.rows()),
            onto_x: onto,
            a: Some(da.iter_mut().map(Tensor::rows).collect()),
            b: Some(db.iter_mut().map(Tensor::rows).collect()),
            weights: self.weights.as_ref().map(|_| dw.rows()),
        };
        match on {
            Some(machine) => lora::lora_backward(machine, &call, mask(case), &out).unwrap(),
            None => call.run(&out).unwrap(),
        }
        (dx, da, db, dw)
    }
}

/// Runs a sixth of the cases. The six pairs of dtypes take turns, so that each case runs in one of them.
fn sampled_cases<X: Float, P: Float, const TURN: usize>() {
    let cases = sample(cases(), 6, TURN);
    each_call(&cases, &Executor::default, Call::<X, P>::of);
}

fn each_call<X: Float, P: Float>(
    cases: &[Case],
    machine: &dyn Fn() -> Executor,
    make: impl Fn(&Case) -> Call<X, P>,
) {
    for (index, case) in cases.iter().enumerate() {
        let machine = Executor {
            seed: index as c_int % 4,
            ..machine()
        };
        let trial = Trial::new(case, make(case), &machine);
        trial.forward(true);
        trial.forward(false);
        trial.pieces();
        for (with_weight, onto) in [(true, false), (false, false), (true, true), (false, true)] {
            trial.backward(with_weight, onto);
        }
        assert!(case.rows == 0 || !machine.kernels.borrow().is_empty());
    }
}

/// A call on an executor, and its fp64 reference.
struct Trial<'a, X, P> {
    case: &'a Case,
    call: Call<X, P>,
    exact: Call<f64, f64>,
    on: Option<&'a Executor>,
    what: String,
}

impl<'a, X: Float, P: Float> Trial<'a, X, P> {
    fn new(case: &'a Case, call: Call<X, P>, machine: &'a Executor) -> Self {
        Trial {
            case,
            exact: call.exact(),
            call,
            on: Some(machine),
            what: format!("{:?}/{:?} {case:?}", X::DTYPE, P::DTYPE),
        }
    }

    fn forward(&self, linear: bool) {
        let what = &self.what;
        let (y, h) = self.call.apply(self.case, self.on, linear);
        let (want_y, want_h) = self.exact.apply(self.case, None, linear);
        // Three roundings: the LoRA output (before the base GEMM is added), H, and Y.
        close_rounded(&format!("{what} y, linear {linear}"), &y, &want_y, 3.0);
        close(&format!("{what} h"), &h, &want_h);
    }

    fn pieces(&self) {
        let what = &self.what;
        let (h, y) = self.call.pieces(self.case, self.on);
        let (want_h, want_y) = self.exact.pieces(self.case, None);
        close(&format!("{what} shrink"), &h, &want_h);
        close(&format!("{what} expand"), &y, &want_y);
    }

    fn backward(&self, with_weight: bool, onto: bool) {
        let what = format!("{}, weight {with_weight}, onto {onto}:", self.what);
        let got = self.call.backward(self.case, self.on, with_weight, onto);
        let want = self.exact.backward(self.case, None, with_weight, onto);
        close_gradients(&what, &got, &want, 3.0);
    }
}

/// `roundings` applies to dX. The counts for dA, dB and the row weights are the same for every layer.
fn close_gradients<X: Float, P: Float>(
    what: &str,
    (dx, da, db, dw): &Gradient<X, P>,
    (want_dx, want_da, want_db, want_dw): &Gradient<f64, f64>,
    roundings: f64,
) {
    close_rounded(&format!("{what} dW of rows"), dw, want_dw, 2.0);
    close_rounded(&format!("{what} dx"), dx, want_dx, roundings);
    for (k, (got, want)) in da.iter().zip(want_da).enumerate() {
        close_rounded(&format!("{what} dA {k}"), got, want, 2.0);
    }
    for (k, (got, want)) in db.iter().zip(want_db).enumerate() {
        close(&format!("{what} dB {k}"), got, want);
    }
}

/// `roundings` is the number of intermediate results rounded to the dtype.
fn close_rounded<E: Float>(what: &str, got: &Tensor<E>, want: &Tensor<f64>, roundings: f64) {
    let norm = want.data.iter().map(|v| v * v).sum::<f64>().sqrt();
    let error = got
        .data
        .iter()
        .zip(&want.data)
        .map(|(g, w)| (g.wide() - w).powi(2))
        .sum::<f64>()
        .sqrt();
    assert!(
        error <= roundings * E::TOLERANCE * norm,
        "{what}: relative error {:.2e}",
        error / norm
    );
}

/// A test for each pair of dtypes, that of the input and that of the adapters.
macro_rules! for_dtypes {
    ($($name:ident = $run:expr;)*) => {
        $(
            #[test]
            fn $name() {
                $run();
            }
        )*
    };
}

for_dtypes! {
    low_rank_bf16 = sampled_cases::<bf16, bf16, 0>;
    low_rank_f16 = sampled_cases::<f16, f16, 1>;
    low_rank_bf16_under_f32_adapters = sampled_cases::<bf16, f32, 2>;
    low_rank_f16_under_f32_adapters = sampled_cases::<f16, f32, 3>;
    low_rank_f32 = sampled_cases::<f32, f32, 4>;
    low_rank_f64 = sampled_cases::<f64, f64, 5>;
}
/// Uses an H100's grids: one token, tile edges, more rows than one wave, and an R wider than one pass.
#[test]
#[ignore = "long: a large device splits the work differently"]
fn low_rank_on_132_processors() {
    let case = |rows, inputs, outputs, ranks: &[usize], p| Case {
        rows,
        inputs,
        outputs,
        ranks: ranks.to_vec(),
        p,
    };
    let cases = [
        case(1, 1032, 776, &[16, 16], 0.0),
        case(1, 520, 264, &[8, 8], 0.1),
        case(127, 264, 136, &[64, 64], 0.1),
        case(129, 136, 264, &[96, 96], 0.0),
        case(2050, 72, 40, &[16], 0.0),
    ];
    let machine = || Executor {
        processors: 132,
        ..Executor::default()
    };
    each_call(&sample(cases, 2, 0), &machine, Call::<bf16, bf16>::of);
}

/// Tensor cores truncate when they accumulate, which must not show in a sum over 14336 inputs. Eager PyTorch's error here is
/// 3e-7 to 4e-7.
#[test]
fn long_sums_keep_the_accuracy_of_f32() {
    let case = Case {
        rows: 3,
        inputs: 14336,
        outputs: 1,
        ranks: vec![16],
        p: 0.0,
    };
    let call = Call::<f32, f32>::of(&case);
    let (got, _) = call.pieces(&case, Some(&Executor::default()));
    let (want, _) = call.exact().pieces(&case, None);
    let (mut error, mut norm) = (0.0, 0.0);
    for (got, want) in got.data.iter().zip(&want.data) {
        error += (f64::from(*got) - want).powi(2);
        norm += want * want;
    }
    let relative = f64::sqrt(error / norm);
    assert!(relative <= 8e-7, "{relative:.1e}");
}

/// H = 5000 times s = 16 overflows float16, but the result is small because B is.
#[test]
fn a_large_scaling_fits_into_f16() {
    let base = |i: usize| (i % 7) as f64;
    let b = [Tensor::<f16>::filled(&[24, 2], |_| 1.0 / 1024.0)];
    let h = Tensor::<f16>::filled(&[5, 2], |_| 5000.0);
    for scaling in [16.0, -3.0, 0.25] {
        let machine = Executor::default();
        let mut y = Tensor::<f16>::filled(&[5, 24], base);
        let call = expand_call(&y, &h.view(), &b, &[scaling]);
        onto_itself(&machine, &call, &mut y);
        let want = Tensor::<f64>::filled(&[5, 24], |i| base(i) + 2.0 * 5000.0 / 1024.0 * scaling);
        close(&format!("scaling {scaling}"), &y, &want);
    }
}

/// bfloat16 rounds 0.3 up by 0.25%. Per-element rounding errors average out, but a rounded scale would not.
#[test]
fn a_scaling_keeps_more_digits_than_the_adapters_dtype() {
    let (rows, r, outputs) = (256, 16, 128);
    let h = Tensor::<bf16>::noise(&[rows, r], 1, 1.0);
    let b = [Tensor::<bf16>::noise(&[outputs, r], 2, 1.0)];
    let mut y = Tensor::<bf16>::filled(&[rows, outputs], |_| 0.0);
    let call = expand_call(&y, &h.view(), &b, &[0.3]);
    onto_itself(&Executor::default(), &call, &mut y);
    let (mut along, mut norm) = (0.0, 0.0);
    for (i, got) in y.data.iter().enumerate() {
        let (row, output) = (i / outputs, i % outputs);
        let products =
            (0..r).map(|j| h.data[row * r + j].wide() * b[0].data[output * r + j].wide());
        let want: f64 = products.sum();
        along += got.wide() * want;
        norm += want * want;
    }
    let scaling = along / norm;
    assert!((scaling / 0.3 - 1.0).abs() < 3e-4, "{scaling}");
}

#[test]
fn row_weights_f32() {
    each_call(&sample(cases(), 4, 0), &Executor::default, |case| {
        Call::<f32, f32>::of(case).weighted()
    });
}
#[test]
fn row_weights_bf16_under_f32_adapters() {
    each_call(&sample(cases(), 4, 1), &Executor::default, |case| {
        Call::<bf16, f32>::of(case).weighted()
    });
}

// ---- MoE experts ----

/// An MoE case: rows per expert, unrouted rows, features, ranks, dropout, and whether B has PEFT's layout.
struct Mixture {
    counts: &'static [i32],
    rest: usize,
    inputs: usize,
    outputs: usize,
    ranks: &'static [usize],
    p: f64,
    peft: bool,
}

const MIXTURES: &[Mixture] = &[
    mixture(&[3, 0, 5], 2, 7, 9, &[3], 0.0, true),
    mixture(&[1], 0, 1, 1, &[1], 0.0, true),
    mixture(&[0, 0], 4, 8, 8, &[4], 0.0, false),
    mixture(&[64, 1, 0, 129], 70, 64, 136, &[8, 3], 0.0, true),
    mixture(&[40, 30], 0, 130, 70, &[16, 40, 1], 0.25, true),
    mixture(&[0, 150, 0], 1, 65, 129, &[3, 8], 0.5, false),
    mixture(&[3, 2], 1, 16, 5, &[2, 0], 0.0, true),
];

#[allow(clippy::too_many_arguments)]
const fn mixture(
    counts: &'static [i32],
    rest: usize,
    inputs: usize,
    outputs: usize,
    ranks: &'static [usize],
    p: f64,
    peft: bool,
) -> Mixture {
    Mixture {
        counts,
        rest,
        inputs,
        outputs,
        ranks,
        p,
        peft,
    }
}

struct Experts<X, P> {
    base: Tensor<X>,
    x: Tensor<X>,
    grad: Tensor<X>,
    h: Tensor<P>,
    a: Vec<Tensor<P>>,
    b: Vec<Tensor<P>>,
    ends: Vec<i32>,
    scaling: Vec<f64>,
    weights: Option<Tensor<X>>,
}

/// [experts, outputs, r] whose expert index runs fastest, or contiguous.
fn of_experts<E: Float>(sizes: [usize; 3], peft: bool, values: Tensor<E>) -> Tensor<E> {
    let [experts, outputs, r] = sizes.map(|n| n as i64);
    Tensor {
        sizes: vec![experts, outputs, r],
        strides: if peft {
            vec![1, r * experts, experts]
        } else {
            vec![outputs * r, r, 1]
        },
        ..values
    }
}

impl<X: Float, P: Float> Experts<X, P> {
    fn of(mixture: &Mixture) -> Self {
        let ends: Vec<i32> = mixture
            .counts
            .iter()
            .scan(0, |end, count| {
                *end += count;
                Some(*end)
            })
            .collect();
        let (e, i, o) = (ends.len(), mixture.inputs, mixture.outputs);
        let m = *ends.last().unwrap() as usize + mixture.rest;
        let numbered = || mixture.ranks.iter().copied().enumerate();
        Experts {
            base: Tensor::noise(&[m, o], 1, 1.0),
            x: Tensor::noise(&[m, i], 2, 1.0),
            grad: Tensor::noise(&[m, o], 3, 1.0),
            h: Tensor::noise(&[m, mixture.ranks.iter().sum()], 4, 1.0),
            a: numbered()
                .map(|(k, r)| Tensor::noise(&[e, r, i], 10 + k, (i as f64).powf(-0.5)))
                .collect(),
            b: numbered()
                .map(|(k, r)| {
                    let values = Tensor::noise(&[e * o * r], 30 + k, 0.5);
                    of_experts([e, o, r], mixture.peft, values)
                })
                .collect(),
            ends,
            scaling: numbered().map(|(k, _)| 2.0 / (k + 1) as f64).collect(),
            weights: None,
        }
    }

    fn exact(&self) -> Experts<f64, f64> {
        let exact = |tensors: &[Tensor<P>]| {
            tensors
                .iter()
                .map(|t| Tensor {
                    data: t.data.iter().map(|v| v.wide()).collect(),
                    sizes: t.sizes.clone(),
                    strides: t.strides.clone(),
                })
                .collect()
        };
        Experts {
            base: self.base.exact(),
            x: self.x.exact(),
            grad: self.grad.exact(),
            h: self.h.exact(),
            a: exact(&self.a),
            b: exact(&self.b),
            ends: self.ends.clone(),
            scaling: self.scaling.clone(),
            weights: self.weights.as_ref().map(Tensor::exact),
        }
    }

    fn ends(&self) -> TensorRef<'_> {
        // SAFETY: the vector outlives the view; the sizes are leaked, a few bytes a test.
        unsafe {
            TensorRef::new(
                self.ends.as_ptr().cast(),
                Box::leak(Box::new([self.ends.len() as i64])),
                &[1],
                DType::I32,
                Device::Cpu,
            )
        }
    }

    fn forward(&self, mixture: &Mixture, on: Option<&Executor>) -> (Tensor<X>, Tensor<P>) {
        let rows = self.x.sizes[0] as usize;
        let mut y = Tensor::<X>::unwritten(&[rows, mixture.outputs]);
        let mut h = Tensor::<P>::unwritten(&[rows, mixture.ranks.iter().sum()]);
        let call = lora_experts::check_forward(
            &self.base.view(),
            &self.x.view(),
            &lora_experts::Args {
                ends: self.ends(),
                a: &views(&self.a),
                b: &views(&self.b),
                scaling: &self.scaling,
                dropout_p: mixture.p,
                rng: (mixture.p > 0.0).then(|| rng().view()),
                row_weights: self.weights.as_ref().map(Tensor::view),
                every_row: true,
            },
        )
        .unwrap();
        match on {
            Some(machine) => {
                let mask = mask_of(mixture.p);
                experts::lora_experts(machine, &call, mask, y.rows(), h.rows()).unwrap();
            }
            None => call.run(y.rows(), h.rows()).unwrap(),
        }
        (y, h)
    }

    fn backward(&self, mixture: &Mixture, on: Option<&Executor>) -> Gradient<X, P> {
        let rows = self.x.sizes[0] as usize;
        let mut dw = Tensor::<X>::unwritten(&[self.weights.iter().count() * rows, self.a.len()]);
        let mut dx = Tensor::<X>::unwritten(&[rows, mixture.inputs]);
        let like = |t: &Tensor<P>| Tensor {
            data: vec![P::narrow(f64::NAN); t.data.len()],
            sizes: t.sizes.clone(),
            strides: t.strides.clone(),
        };
        let mut da: Vec<_> = self.a.iter().map(like).collect();
        let mut db: Vec<_> = self.b.iter().map(like).collect();
        let call = lora_experts::check_backward(
            &self.grad.view(),
            Some(&self.x.view()),
            Some(&self.h.view()),
            &lora_experts::Args {
                ends: self.ends(),
                a: &views(&self.a),
                b: &views(&self.b),
                scaling: &self.scaling,
                dropout_p: mixture.p,
                rng: (mixture.p > 0.0).then(|| rng().view()),
                row_weights: self.weights.as_ref().map(Tensor::view),
                every_row: true,
            },
        )
        .unwrap();
        let stack = |t: &mut Tensor<P>| -> StackMut { t.view_mut().stack().unwrap() };
        let out = lora_experts::Gradients {
            x: Some(dx.rows()),
            a: Some(da.iter_mut().map(stack).collect()),
            b: Some(db.iter_mut().map(stack).collect()),
            weights: self.weights.as_ref().map(|_| dw.rows()),
        };
        match on {
            Some(machine) => {
                let mask = mask_of(mixture.p);
                experts::lora_experts_backward(machine, &call, mask, &out, false).unwrap();
            }
            None => call.run_backward(&out).unwrap(),
        }
        (dx, da, db, dw)
    }
}

/// Returns the expected forward and backward launches, for any number of experts. B is packed if it has PEFT's layout, A is
/// packed for dX without dropout, and H is reduced if shrink used split-K.
fn kernels_of_experts(mixture: &Mixture, weighted: bool, split: bool) -> Vec<String> {
    let packed = mixture.peft && mixture.counts.len() > 1;
    let masked = mixture.p > 0.0;
    let has_ranks = mixture.ranks.iter().any(|&r| r > 1);
    let all = [
        ("experts_plan", true),
        ("experts_shrink", true),
        ("reduce", split),
        ("row_weights", weighted),
        ("experts_pack", packed),
        ("experts_expand", true),
        ("experts_plan", true),
        ("row_weights", weighted),
        ("experts_pack", packed),
        ("experts_dy_pass", true),
        ("reduce", true),
        ("experts_unpack", true),
        ("row_weights", weighted),
        ("experts_x_pass", true),
        ("experts_unpack", true),
        ("experts_pack", !masked && has_ranks),
        ("experts_expand", !masked),
        ("experts_dx_masked", masked),
    ];
    let launched = all.into_iter().filter(|(_, is_launched)| *is_launched);
    launched.map(|(name, _)| name.to_owned()).collect()
}

fn every_mixture<X: Float, P: Float>() {
    each_mixture::<X, P>(MIXTURES, &Executor::default, false);
}

fn each_mixture<X: Float, P: Float>(
    mixtures: &[Mixture],
    machine: &dyn Fn() -> Executor,
    weighted: bool,
) {
    for (index, mixture) in mixtures.iter().enumerate() {
        let mut call = Experts::<X, P>::of(mixture);
        if weighted {
            call.weights = Some(row_weights(call.x.sizes[0] as usize, call.a.len()));
        }
        let exact = call.exact();
        let machine = Executor {
            seed: index as c_int % 4,
            ..machine()
        };
        let on = Some(&machine);
        let what = format!("{:?}/{:?} {:?}", X::DTYPE, P::DTYPE, mixture.counts);
        let ((y, h), (want_y, want_h)) = (call.forward(mixture, on), exact.forward(mixture, None));
        close_rounded(&format!("{what} y"), &y, &want_y, 2.0);
        close(&format!("{what} h"), &h, &want_h);
        let (got, want) = (call.backward(mixture, on), exact.backward(mixture, None));
        close_gradients(&what, &got, &want, 2.0);
        let split = machine.kernels.borrow()[2] == "reduce";
        assert_eq!(
            *machine.kernels.borrow(),
            kernels_of_experts(mixture, weighted, split),
            "{what}"
        );
    }
}

#[test]
fn experts_with_row_weights() {
    each_mixture::<f32, f32>(MIXTURES, &Executor::default, true);
    each_mixture::<f16, f32>(MIXTURES, &Executor::default, true);
}
for_dtypes! {
    experts_bf16 = every_mixture::<bf16, bf16>;
    experts_f16_under_f32_adapters = every_mixture::<f16, f32>;
    experts_bf16_under_f32_adapters = every_mixture::<bf16, f32>;
    experts_f16 = every_mixture::<f16, f16>;
    experts_f32 = every_mixture::<f32, f32>;
    experts_f64 = every_mixture::<f64, f64>;
}

/// The host does not read `ends` before a launch, so the kernels must detect invalid values.
#[test]
fn ends_out_of_order_make_every_result_a_nan_on_a_device() {
    for wrong in [[5, 3, 8], [2, 3, 9], [-1, 3, 8], [2, 3, i32::MAX]] {
        let mixture = mixture(&[2, 1, 5], 0, 6, 5, &[2], 0.0, true);
        let call = Experts::<f32, f32>::of(&mixture);
        let machine = Executor::default();
        // Modify the values after validation, to mimic device memory that the host cannot check.
        let ends: *mut i32 = Box::leak(Box::new([2, 3, 8])).as_mut_ptr();
        // SAFETY: three leaked int32 values.
        let view = unsafe { TensorRef::new(ends.cast(), &[3], &[1], DType::I32, Device::Cpu) };
        let (mut y, mut h) = (
            Tensor::<f32>::unwritten(&[8, 5]),
            Tensor::<f32>::unwritten(&[8, 2]),
        );
        let checked = lora_experts::check_forward(
            &call.base.view(),
            &call.x.view(),
            &lora_experts::Args {
                ends: view,
                a: &views(&call.a),
                b: &views(&call.b),
                scaling: &call.scaling,
                dropout_p: 0.0,
                rng: None,
                row_weights: None,
                every_row: false,
            },
        )
        .unwrap();
        // SAFETY: as above; there are no concurrent readers.
        unsafe { ends.copy_from_nonoverlapping(wrong.as_ptr(), 3) };
        y.data.fill(1.0);
        experts::lora_experts(
            &machine,
            &checked,
            Mask::new(0.0, std::ptr::null()),
            y.rows(),
            h.rows(),
        )
        .unwrap();
        let written = y.data.iter().filter(|v| **v != 1.0);
        assert!(
            written.clone().count() > 0 && written.clone().all(|v| v.is_nan()),
            "{wrong:?}"
        );
    }
}

// ---- the statistics of gradients ----

/// More tensors than one launch takes, of three dtypes, one of them empty.
#[test]
fn buffer_of_many_tensors_and_dtypes() {
    buffer_on::<bf16, f16>(&Executor::default());
}

/// Accumulates gradients of dtype `L`, mixed with other dtypes, and drains them as `G`.
fn buffer_on<L: Float, G: Float + Debug + PartialEq>(machine: &Executor) {
    let sizes: Vec<usize> = (0..700)
        .map(|i| if i == 3 { 0 } else { i % 7 + 1 })
        .collect();
    let mut sums: Vec<Tensor<f32>> = sizes
        .iter()
        .map(|n| Tensor::filled(&[*n], |_| 0.0))
        .collect();
    let mut stats = Tensor::<f64>::filled(&[8], |_| 0.0);
    let (mut cpu_sums, mut cpu_stats): (Vec<Tensor<f32>>, _) = (
        sizes
            .iter()
            .map(|n| Tensor::filled(&[*n], |_| 0.0))
            .collect(),
        Tensor::<f64>::filled(&[8], |_| 0.0),
    );
    for step in 0..3 {
        let mut low: Vec<Tensor<L>> = Vec::new();
        let mut high: Vec<Tensor<f64>> = Vec::new();
        let mut middle: Vec<Tensor<f32>> = Vec::new();
        for (i, n) in sizes.iter().enumerate() {
            match i % 3 {
                0 => low.push(Tensor::noise(&[*n], i + step, 1.0)),
                1 => high.push(Tensor::noise(&[*n], i + step, 1.0)),
                _ => middle.push(Tensor::noise(&[*n], i + step, 1.0)),
            }
        }
        if step == 1 {
            low[200].data[0] = L::narrow(f64::INFINITY);
        }
        let (mut l, mut h, mut m) = (low.iter(), high.iter(), middle.iter());
        let grads: Vec<TensorRef<'_>> = (0..sizes.len())
            .map(|i| match i % 3 {
                0 => l.next().unwrap().view(),
                1 => h.next().unwrap().view(),
                _ => m.next().unwrap().view(),
            })
            .collect();
        let weight = 1.0 + step as f64;
        {
            let views: Vec<TensorMut<'_>> = sums.iter_mut().map(Tensor::view_mut).collect();
            buffer::accumulate(machine, &views, &stats.view_mut(), &grads, weight, false).unwrap();
        }
        let mut views: Vec<TensorMut<'_>> = cpu_sums.iter_mut().map(Tensor::view_mut).collect();
        sideband_accumulate::run(&mut views, &mut cpu_stats.view_mut(), &grads, weight).unwrap();
    }
    assert_eq!(stats.data[..3], cpu_stats.data[..3]);
    assert_eq!(stats.data[4], 1.0);
    assert!((stats.data[3] / cpu_stats.data[3] - 1.0).abs() < 1e-12);
    for (got, want) in sums.iter().zip(&cpu_sums) {
        close("S", got, &want.exact());
    }
    // nvcc fuses the multiply and add into an FMA, which rounds once, so S may differ in the last bit.
    for (from, to) in sums.iter().zip(&mut cpu_sums) {
        to.data.clone_from(&from.data);
    }

    let mut out = Tensor::<f64>::unwritten(&[8]);
    buffer::statistics(machine, &views(&sums), &stats.view(), &out.view_mut()).unwrap();
    let fields: [f64; 8] = stats.data.clone().try_into().unwrap();
    let want = sideband_stats::run(&views(&sums), &fields).unwrap();
    for (got, want) in out.data.iter().zip(want) {
        assert!(
            (got - want).abs() <= 1e-11 * want.abs(),
            "{:?} is not {want:?}",
            out.data
        );
    }

    let mut grads: Vec<Tensor<G>> = sizes.iter().map(|n| Tensor::unwritten(&[*n])).collect();
    let mut cpu_grads: Vec<Tensor<G>> = sizes.iter().map(|n| Tensor::unwritten(&[*n])).collect();
    {
        let s: Vec<TensorMut<'_>> = sums.iter_mut().map(Tensor::view_mut).collect();
        let g: Vec<TensorMut<'_>> = grads.iter_mut().map(Tensor::view_mut).collect();
        buffer::drain(machine, &s, &stats.view_mut(), &g, 0.25).unwrap();
    }
    let mut s: Vec<TensorMut<'_>> = cpu_sums.iter_mut().map(Tensor::view_mut).collect();
    let mut g: Vec<TensorMut<'_>> = cpu_grads.iter_mut().map(Tensor::view_mut).collect();
    sideband_drain::run(&mut s, &mut cpu_stats.view_mut(), &mut g, 0.25).unwrap();
    assert_eq!(stats.data, [0.0; 8]);
    for (got, want) in grads.iter().zip(&cpu_grads) {
        assert_eq!(got.data, want.data);
    }
    assert!(sums.iter().all(|s| s.data.iter().all(|v| *v == 0.0)));
}

#[test]
fn variance_of_a_ring() {
    variance_on::<bf16>(&Executor::default());
}

fn variance_on<E: Float>(machine: &Executor) {
    for (window, filled, numel) in [(4, 4, 1), (5, 3, 129), (2, 1, 7), (3, 3, 0), (6, 6, 5000)] {
        let ring = Tensor::<E>::noise(&[window, numel], 9, 3.0);
        let mat = buffer_variance::check(&ring.view(), filled).unwrap();
        let want = buffer_variance::run(mat, filled as usize).unwrap();
        let mut out = f64::NAN;
        let slot = std::ptr::from_mut(&mut out).cast();
        buffer::variance(machine, mat, filled as usize, slot).unwrap();
        assert!(
            out == want || (out - want).abs() <= 1e-5 * want || (out.is_nan() && want.is_nan()),
            "{window} {filled} {numel}: {out} is not {want}"
        );
    }
}

/// GPU and CPU ranks must produce bitwise identical messages and sums.
#[test]
fn messages_and_sums_have_the_bits_of_the_cpu() {
    messages_on(&Executor::default());
}

fn messages_on(machine: &Executor) {
    let same = |(a, b): (&f32, &f32)| a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan());
    let hard = [0.0, 1e-44, -3e-38, f32::MAX, f32::NAN, f32::NEG_INFINITY];
    for (numel, bits) in [(0, 4), (70, 4), (70, 8), (40_001, 4), (40_001, 8)] {
        let bits = wire_pack::Bits::checked("test", bits).unwrap();
        let row = bits.message_bytes(numel);
        let sizes = [3, row as i64];
        let strides = [row as i64, 1];
        let mut messages = vec![0u8; 3 * row];
        for (rank, message) in messages.chunks_exact_mut(row.max(1)).enumerate() {
            let mut sum = Tensor::<f32>::noise(&[numel], rank, 1e-3);
            let rest = Tensor::<f32>::noise(&[numel], rank + 9, 1e-4);
            for (block, value) in hard.iter().enumerate() {
                if let Some(first) = sum.data.get_mut(64 * (7 * block + rank)..) {
                    let count = first.len().min(if block == 1 { 64 } else { 1 });
                    first[..count].fill(*value);
                }
            }
            let length = [row as i64];
            let mut wanted = vec![0xffu8; row];
            let (mut left, mut cpu_left) = (
                Tensor::<f32>::unwritten(&[numel]),
                Tensor::<f32>::unwritten(&[numel]),
            );
            // SAFETY: vectors of this length, which outlive the views and are used through them alone.
            let (to, mut cpu_to) = unsafe {
                (
                    TensorMut::new(message.as_mut_ptr(), &length, &[1], DType::U8, Device::Cpu),
                    TensorMut::new(wanted.as_mut_ptr(), &length, &[1], DType::U8, Device::Cpu),
                )
            };
            let (s, r) = (sum.view(), rest.view());
            wire::pack(machine, &s, &r, bits, &to, &left.view_mut()).unwrap();
            wire_pack::run(&s, &r, bits, &mut cpu_to, &mut cpu_left.view_mut()).unwrap();
            assert_eq!(message, wanted, "{numel} {bits:?}");
            assert!(left.data.iter().zip(&cpu_left.data).all(same));
        }
        // SAFETY: three rows of a message each, only read from here on.
        let codes =
            unsafe { TensorRef::new(messages.as_ptr(), &sizes, &strides, DType::U8, Device::Cpu) };
        wire_unpack::check(&codes, numel as i64, bits).unwrap();
        let (mut out, mut cpu_out) = (
            Tensor::<f32>::unwritten(&[numel]),
            Tensor::<f32>::unwritten(&[numel]),
        );
        wire::unpack(machine, &codes, bits, &out.view_mut()).unwrap();
        wire_unpack::run(&codes, bits, &mut cpu_out.view_mut()).unwrap();
        assert!(
            out.data.iter().zip(&cpu_out.data).all(same),
            "{numel} {bits:?}"
        );
    }
}

/// The same for the variance trigger, with several thread orders. A malformed message gives NaN where the CPU fails.
#[test]
fn sparse_messages_and_sums_have_the_bits_of_the_cpu() {
    for (seed, processors) in [(0, 16), (3, 1)] {
        sparse_messages_on(&Executor {
            seed,
            processors,
            ..Executor::default()
        });
    }
}

#[cfg(feature = "cuda")]
#[test]
fn sparse_ptx_has_the_bits_of_the_cpu() {
    sparse_messages_on(&Executor {
        code: Code::Ptx(80),
        processors: 1,
        ..Executor::default()
    });
}

fn sparse_messages_on(machine: &Executor) {
    let changes: [fn(usize, f32) -> f32; 5] = [
        |_, value| value,
        |_, value| value.signum(), // all blocks tie
        |i, value| value * 0.1f32.powi(i as i32 / 8 % 47),
        |_, _| 0.0,
        |i, value| if i == 5 { f32::NAN } else { value },
    ];
    let sizes = [(0, 16), (9, 16), (9, 23), (3001, 90), (40_001, 5000)];
    for ((numel, bytes), change) in sizes.into_iter().flat_map(|s| changes.map(|f| (s, f))) {
        let mut values = Tensor::<f32>::noise(&[numel], bytes, 1e-3);
        for (i, value) in values.data.iter_mut().enumerate() {
            *value = change(i, *value);
        }
        let layout = sparse_pack::check(&values.view(), bytes as i64).unwrap();
        let (mut message, mut wanted) = (vec![0xffu8; bytes], vec![0xffu8; bytes]);
        let (length, mut seen) = ([bytes as i64], Tensor::<f32>::unwritten(&[3]));
        // SAFETY: a vector of this length, which is used through the view alone.
        let to =
            unsafe { TensorMut::new(message.as_mut_ptr(), &length, &[1], DType::U8, Device::Cpu) };
        sparse::pack(machine, &layout, &values.view(), &to, &seen.view_mut()).unwrap();
        let statistics = sparse_pack::pack(&values.data, &mut wanted).unwrap();
        assert_eq!(message, wanted, "{numel} {bytes}");
        for (a, b) in seen.data.iter().zip(statistics) {
            assert!((a - b).abs() <= 1e-5 * b || (a.is_nan() && b.is_nan()));
        }
        sparse_sum_on(machine, &layout, &message);
        if numel == 3001 && statistics[2] > 0.0 {
            for bit in (0..8 * bytes).step_by(23) {
                let mut flipped = message.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                sparse_sum_on(machine, &layout, &flipped);
            }
        }
    }
}

fn sparse_sum_on(machine: &Executor, layout: &sparse_format::Layout, message: &[u8]) {
    let mut sum = Tensor::<f32>::noise(&[layout.numel], 7, 1e-3);
    let (mut wanted, length) = (sum.data.clone(), [message.len() as i64]);
    // SAFETY: a slice of this length, which is only read.
    let from = unsafe { TensorRef::new(message.as_ptr(), &length, &[1], DType::U8, Device::Cpu) };
    sparse::add(machine, layout, &sum.view_mut(), &from, -0.3).unwrap();
    match sparse_add::add(&mut wanted, message, -0.3) {
        Ok(()) => assert_eq!(sum.data, wanted),
        Err(error) => assert!(sum.data.iter().all(|value| value.is_nan()), "{error}"),
    }
}

#[test]
fn more_adapters_than_a_launch_takes_is_an_error() {
    let case = Case {
        rows: 2,
        inputs: 3,
        outputs: 4,
        ranks: vec![1; 65],
        p: 0.0,
    };
    let call = Call::<f32, f32>::of(&case);
    let checked = lora_shrink::check(&call.x.view(), &views(&call.a), 0.0, None).unwrap();
    let mut h = Tensor::<f32>::unwritten(&[2, 65]);
    let machine = Executor::default();
    let text = lora::lora_shrink(&machine, &checked, mask(&case), h.rows())
        .unwrap_err()
        .to_string();
    assert!(
        text.contains("65 adapters in one call; at most 64"),
        "{text}"
    );
}

// ---- the PTX generated by nvcc ----

/// Runs the PTX of every kernel, on small cases that together launch all of them.
#[cfg(feature = "cuda")]
#[test]
#[ignore = "long: interprets PTX instruction by instruction"]
fn ptx_of_every_kernel_matches_the_reference() {
    fn machine() -> Executor {
        Executor {
            code: Code::Ptx(80),
            ..Executor::default()
        }
    }
    /// One set of ranks per tile width along R.
    const RANKS: [&[usize]; 4] = [&[3], &[16, 8], &[33, 16], &[64, 30, 20]];
    fn layers<X: Float, P: Float>() {
        for (index, ranks) in RANKS.iter().enumerate() {
            for p in [0.0, 0.25] {
                let case = Case {
                    rows: if super::sampling::is_exhaustive() {
                        130
                    } else {
                        33
                    },
                    inputs: 136,
                    outputs: 136,
                    ranks: ranks.to_vec(),
                    p,
                };
                let machine = machine();
                let trial = Trial::new(&case, Call::<X, P>::of(&case), &machine);
                trial.forward(index % 2 == 0);
                trial.backward(index % 2 == 0, index < 2);
                if index == 0 {
                    let trial = Trial::new(&case, Call::<X, P>::of(&case).weighted(), &machine);
                    trial.backward(false, false);
                }
            }
        }
        let mixtures = RANKS.map(|ranks| mixture(&[3, 0, 70], 2, 24, 40, ranks, 0.0, true));
        each_mixture::<X, P>(&mixtures, &machine, false);
        let dropout = mixture(&[3, 5], 0, 7, 9, &[3], 0.5, true);
        each_mixture::<X, P>(&[dropout], &machine, false);
    }
    /// The kernels other than LoRA's.
    fn others(architecture: u32) {
        let machine = &Executor {
            code: Code::Ptx(architecture),
            ..Executor::default()
        };
        buffer_on::<bf16, f32>(machine);
        buffer_on::<f16, f64>(machine);
        buffer_on::<f16, bf16>(machine);
        buffer_on::<f32, f16>(machine);
        variance_on::<bf16>(machine);
        variance_on::<f16>(machine);
        variance_on::<f32>(machine);
        variance_on::<f64>(machine);
        messages_on(machine);
        sparse_messages_on(machine);
        decoder::decoder_on(machine);
        blocks::blocks_on(machine);
        int8::operands_on(machine);
        int8::products_on(machine, if architecture < 80 { &[] } else { &int8::TILES });
    }
    let parts: [fn(); 8] = [
        layers::<f64, f64>,
        layers::<f32, f32>,
        layers::<bf16, bf16>,
        layers::<bf16, f32>,
        layers::<f16, f16>,
        layers::<f16, f32>,
        || others(80),
        || others(75),
    ];
    std::thread::scope(|scope| {
        for part in parts {
            scope.spawn(part);
        }
    });
    let missing: Vec<String> = kernel_names()
        .into_iter()
        .filter(|name| {
            let needs_80 = name.starts_with("tsugi_lora_") || name.contains("int8_matmul");
            let has_run_on_oldest = needs_80 || ptx::has_run(75, name);
            is_emulated(name) && !(ptx::has_run(80, name) && has_run_on_oldest)
        })
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
}
