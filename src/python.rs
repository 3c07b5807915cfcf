//! The Python module `tsugi_kpool._native`: entry points for everything that takes no tensors.
//!
//! Loading it also registers `torch.ops.tsugi.*` (the tables of cpp/ops.cpp).

mod array;
mod dora;
mod fingerprint;
mod record;
mod router;
mod sideband;
mod simulation;
mod trigger;

use pyo3::prelude::*;
use pyo3::types::IntoPyDict;

/// The passes in which the backend allows the int8 GEMM, from `TSUGI_KPOOL_INT8`.
fn int8_mode() -> PyResult<&'static str> {
    match std::env::var_os("TSUGI_KPOOL_INT8")
        .unwrap_or_default()
        .to_string_lossy()
        .as_ref()
    {
        "off" => Ok("off"),
        "" | "auto" => Ok("auto"),
        "backward" => Ok("backward"),
        "all" => Ok("all"),
        other => Err(pyo3::exceptions::PyValueError::new_err(format!(
            "TSUGI_KPOOL_INT8 is '{other}', expected one of 'off', 'backward', 'all', 'auto'"
        ))),
    }
}

/// Build and CPU information. `kernels` and `int8_kernels` are this CPU's row of the table in `cpu::choice`, by dtype.
#[pyfunction]
fn build_info(py: Python<'_>) -> PyResult<Bound<'_, pyo3::types::PyDict>> {
    use crate::cpu::choice::{DTYPES, Gemm, cpu_class, fastest};
    use crate::cpu::{attention, instruction_set, torch_product_is_fast};
    use crate::ops::layers::attention::MIN_16_BIT_LENGTH;
    use crate::ops::lora::frozen::{MIN_INT8_ROWS, MIN_INT8_WIDTH, MIN_INT16_WIDTH};
    use crate::tensor::{DType, Precision};
    let info = pyo3::types::PyDict::new(py);
    info.set_item("version", env!("CARGO_PKG_VERSION"))?;
    info.set_item("instruction_set", instruction_set())?;
    info.set_item(
        "torch_bfloat16_product_is_fast",
        torch_product_is_fast(DType::BF16),
    )?;
    info.set_item(
        "torch_float16_product_is_fast",
        torch_product_is_fast(DType::F16),
    )?;
    info.set_item("cpu_class", cpu_class())?;
    info.set_item("float32_kernel", Gemm::floating(DType::F32).to_string())?;
    let kernels = DTYPES.map(|dtype| {
        (
            dtype.to_string(),
            fastest(dtype, Precision::High).to_string(),
        )
    });
    info.set_item("kernels", kernels.into_py_dict(py)?)?;
    let int8_kernel = |dtype: DType| {
        let gemm = Some(fastest(dtype, Precision::Low)).filter(|gemm| gemm.is_int8())?;
        Some((dtype.to_string(), gemm.to_string()))
    };
    let int8_kernels = DTYPES
        .into_iter()
        .filter_map(int8_kernel)
        .into_py_dict(py)?;
    let mode = int8_mode()?;
    info.set_item("int8", if int8_kernels.is_empty() { "off" } else { mode })?;
    info.set_item("int8_kernels", int8_kernels)?;
    let attention_kernels = DTYPES.map(|dtype| {
        let kernel = attention::Kernel::fastest(dtype, Precision::High);
        (dtype.to_string(), kernel.to_string())
    });
    info.set_item("attention_kernels", attention_kernels.into_py_dict(py)?)?;
    info.set_item("attention_min_length", MIN_16_BIT_LENGTH)?;
    let failed = crate::cpu::integer::Kernel::failed().map(|kernel| kernel.to_string());
    info.set_item("failed_kernels", Vec::from_iter(failed))?;
    info.set_item("int16_min_width", MIN_INT16_WIDTH)?;
    info.set_item("int8_min_rows", MIN_INT8_ROWS)?;
    info.set_item("int8_min_width", MIN_INT8_WIDTH)?;
    info.set_item("cuda_kernels", cfg!(feature = "cuda"))?;
    info.set_item("kernels_hash", env!("KERNELS_HASH"))?;
    Ok(info)
}

/// Times the CPU kernels for frozen matmuls, and returns each dtype's name with a verdict for `doctor`.
#[pyfunction]
fn check_matmuls() -> PyResult<Vec<(String, String)>> {
    let check = |dtype: crate::tensor::DType| {
        Ok((
            dtype.to_string(),
            crate::ops::lora::kernel_check::report(dtype)?,
        ))
    };
    let reports: crate::error::Result<_> =
        crate::cpu::choice::DTYPES.into_iter().map(check).collect();
    reports.map_err(|error| pyo3::exceptions::PyRuntimeError::new_err(error.to_string()))
}

/// Starts or stops keeping the packed copies of the frozen weight at this address.
#[pyfunction]
fn keep_packed(address: usize, is_kept: bool) {
    crate::cpu::integer::kept::set_kept(address, is_kept);
}

/// Resources of each kernel: (name, architecture, registers, spilled bytes, static shared memory bytes).
#[cfg(feature = "cuda")]
#[pyfunction]
fn kernel_resources() -> Vec<(&'static str, &'static str, u32, u32, u32)> {
    crate::cuda::driver::resources().to_vec()
}

/// How often this process has launched each kernel that it has loaded.
#[cfg(feature = "cuda")]
#[pyfunction]
fn launch_counts() -> std::collections::HashMap<&'static str, u64> {
    crate::cuda::driver::launch_counts()
}

/// Plans this thread's launches for this many multiprocessors. 0 restores the device's own count.
#[cfg(feature = "cuda")]
#[pyfunction]
fn plan_for(processors: usize) {
    crate::cuda::driver::plan_for(std::num::NonZero::new(processors));
}

/// The names of the CUDA kernels.
#[pyfunction]
fn kernel_names() -> Vec<String> {
    crate::cuda::kernel_names()
}

/// The launches of a layer's forward and backward pass on a hypothetical device.
#[pyfunction]
#[pyo3(signature = (rows, inputs, outputs, ranks, dropout_p, float32_adapters, processors, shared_memory, experts = 0))]
#[allow(clippy::too_many_arguments)]
fn kernel_launches(
    rows: usize,
    inputs: usize,
    outputs: usize,
    ranks: Vec<usize>,
    dropout_p: f64,
    float32_adapters: bool,
    processors: usize,
    shared_memory: usize,
    experts: usize,
) -> PyResult<Vec<crate::cuda::plan::Planned>> {
    let layer = crate::cuda::plan::Layer {
        rows,
        inputs,
        outputs,
        ranks: &ranks,
        adapters: if float32_adapters {
            crate::tensor::DType::F32
        } else {
            crate::tensor::DType::BF16
        },
        dropout_p,
        experts,
    };
    crate::cuda::plan::launches(&layer, processors, shared_memory)
        .map_err(|error| pyo3::exceptions::PyRuntimeError::new_err(error.to_string()))
}

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    router::register(module)?;
    trigger::register(module)?;
    simulation::register(module)?;
    module.add_class::<sideband::SidebandAgent>()?;
    module.add_function(wrap_pyfunction!(sideband::read_sideband_key, module)?)?;
    module.add_function(wrap_pyfunction!(sideband::sideband_constants, module)?)?;
    module.add_function(wrap_pyfunction!(fingerprint::sum_of_words, module)?)?;
    module.add_function(wrap_pyfunction!(dora::dora_norms, module)?)?;
    module.add_function(wrap_pyfunction!(kernel_names, module)?)?;
    module.add_function(wrap_pyfunction!(kernel_launches, module)?)?;
    #[cfg(feature = "cuda")]
    module.add_function(wrap_pyfunction!(kernel_resources, module)?)?;
    #[cfg(feature = "cuda")]
    module.add_function(wrap_pyfunction!(launch_counts, module)?)?;
    #[cfg(feature = "cuda")]
    module.add_function(wrap_pyfunction!(plan_for, module)?)?;
    module.add_function(wrap_pyfunction!(keep_packed, module)?)?;
    module.add_function(wrap_pyfunction!(check_matmuls, module)?)?;
    module.add_function(wrap_pyfunction!(build_info, module)?)
}
