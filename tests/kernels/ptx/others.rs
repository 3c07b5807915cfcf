//! Checks the interpreter with kernels of Triton and CUB, which `others_kernels.py` compiles.

use super::{execute, read};
use crate::cuda::{Launch, driver};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The first words of the instructions by which threads exchange values or wait for each other.
const ACROSS_LANES: &str =
    "activemask atom bar barrier cp ldmatrix match mma movmatrix red redux shfl stmatrix vote";
/// Ours that the others' kernels lack.
const UNCHECKED: [&str; 1] = ["bar.warp.sync"];

fn across_lanes(ptx: &str) -> BTreeSet<String> {
    let words = ptx.split(|c: char| c.is_whitespace() || "{;".contains(c));
    let is_across = |word: &&str| {
        let first = word.split_once('.').map(|(first, _)| first);
        ACROSS_LANES.split(' ').any(|known| Some(known) == first)
    };
    // The interpreter runs one thread at a time, so the order and the scope of an atomic do not matter to it.
    let plain = |word: &str| word.replace(".gpu", "").replace(".relaxed", "");
    words.filter(is_across).map(plain).collect()
}

/// Runs one block of a kernel whose parameters are its input and its output.
fn output_of(ptx: &str, shared: usize, given: &[u8], bytes: usize) -> Vec<u8> {
    let mut memory = [given.len(), bytes].map(|size| vec![0u128; size.div_ceil(16)]);
    let [input, output] = &mut memory;
    bytemuck::cast_slice_mut(input)[..given.len()].copy_from_slice(given);

    let params = [
        input.as_mut_ptr() as usize,
        output.as_mut_ptr() as usize,
        0,
        0,
    ];
    let launch = Launch {
        kernel: "kernel",
        grid: [1; 3],
        threads: 128,
        shared,
        params: params.as_ptr().cast(),
        params_bytes: size_of_val(&params),
    };
    // SAFETY: the kernel was compiled for tensors of these sizes, and no control changes an address in global memory.
    unsafe { execute(&read::kernel(&[ptx], "kernel"), &launch) };
    bytemuck::cast_slice(output)[..bytes].to_vec()
}

#[test]
fn kernels_of_triton_and_cub_give_exact_results() {
    let folder = Path::new(env!("OUT_DIR")).join("others-kernels");
    fs::create_dir_all(&folder).unwrap();
    let python = std::env::var("PYO3_PYTHON").unwrap_or_else(|_| "python3".into());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kernels/ptx/others_kernels.py");
    let compiled = Command::new(python).arg(script).arg(&folder).output();
    let compiled = compiled.unwrap();
    let errors = String::from_utf8_lossy(&compiled.stderr);
    assert!(compiled.status.success(), "{errors}");

    let mut checked = BTreeSet::new();
    for line in String::from_utf8(compiled.stdout).unwrap().lines() {
        let [name, shared, kernel] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("the script has printed {line:?}");
        };
        let ptx = fs::read_to_string(folder.join(format!("{name}.ptx"))).unwrap();
        let [given, wanted] = ["given", "wanted"]
            .map(|end| fs::read(folder.join(format!("{kernel}.{end}"))).unwrap());

        let found = output_of(&ptx, shared.parse().unwrap(), &given, wanted.len());
        let is_control = name != kernel;
        assert_eq!(found != wanted, is_control, "{name}");
        if !is_control {
            checked.extend(across_lanes(&ptx));
        }
    }

    let ours = driver::ptx().iter().flat_map(|file| across_lanes(file.1));
    let unchecked: BTreeSet<String> = ours.filter(|name| !checked.contains(name)).collect();
    assert_eq!(unchecked, UNCHECKED.map(String::from).into());
}
