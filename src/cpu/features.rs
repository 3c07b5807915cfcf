//! What this CPU supports, and which implementation is therefore faster for a matmul.

use crate::tensor::DType;
use std::sync::OnceLock;

/// CPU features beyond AVX2 and NEON.
#[derive(Clone, Copy, Debug, Default)]
#[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
pub(super) struct Features {
    /// AVX-512 BW, DQ and VL.
    pub avx512: bool,
    pub avx512_vnni: bool,
    /// Every CPU with AMX has this too.
    pub avx512_bf16: bool,
    pub avx512_fp16: bool,
    pub avx_vnni: bool,
    pub intel: bool,
    /// Zen 1 or Zen 2.
    pub early_zen: bool,
    /// Arm's bfloat16 extension, from Neoverse V1 and Apple M2 on.
    pub arm_bf16: bool,
}

/// The features of this CPU. `ONEDNN_MAX_CPU_ISA=AVX2` hides the wider ones, as it does from torch's matmuls.
pub(super) fn features() -> Features {
    static FEATURES: OnceLock<Features> = OnceLock::new();
    *FEATURES.get_or_init(|| {
        let (all, limit) = (detect(), std::env::var("ONEDNN_MAX_CPU_ISA"));
        if !limit.is_ok_and(|limit| limit.eq_ignore_ascii_case("avx2")) {
            return all;
        }
        Features {
            intel: all.intel,
            early_zen: all.early_zen,
            ..Features::default()
        }
    })
}

#[cfg(target_arch = "x86_64")]
#[allow(unused_unsafe)] // newer compilers consider CPUID safe
fn detect() -> Features {
    use std::arch::is_x86_feature_detected as has;
    // SAFETY: every x86-64 CPU has CPUID.
    let cpuid = |leaf, subleaf| unsafe { std::arch::x86_64::__cpuid_count(leaf, subleaf) };
    let (maker, signature) = (cpuid(0, 0), cpuid(1, 0).eax);
    let vendor = [maker.ebx, maker.edx, maker.ecx].map(u32::to_le_bytes);
    let family = (signature >> 8 & 0xf) + (signature >> 20 & 0xff);
    let avx512 = has!("avx512bw") && has!("avx512dq") && has!("avx512vl");
    Features {
        avx512,
        avx512_vnni: avx512 && has!("avx512vnni"),
        avx512_bf16: has!("avx512bf16"),
        avx512_fp16: has!("avx512fp16"),
        avx_vnni: has!("avx2") && cpuid(7, 0).eax >= 1 && cpuid(7, 1).eax >> 4 & 1 == 1,
        intel: vendor.as_flattened() == b"GenuineIntel",
        early_zen: matches!(family, 0x17 | 0x18),
        arm_bf16: false,
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn detect() -> Features {
    Features {
        #[cfg(target_arch = "aarch64")]
        arm_bf16: std::arch::is_aarch64_feature_detected!("bf16"),
        ..Features::default()
    }
}

/// Whether `TSUGI_CPU_PRODUCT` asks for torch's matmuls (`torch`) or for this crate's (`own`).
pub(super) fn forced() -> Option<bool> {
    static CHOICE: OnceLock<Option<bool>> = OnceLock::new();
    *CHOICE.get_or_init(|| match std::env::var("TSUGI_CPU_PRODUCT").as_deref() {
        Ok("torch") => Some(true),
        Ok("own") => Some(false),
        _ => None,
    })
}

/// Whether torch's matmul for this dtype runs on vector or matrix units.
///
/// oneDNN handles bfloat16 with AVX-512 or Arm's BF16, and float16 with AVX-512 FP16. Otherwise torch falls back to scalar
/// code, which is 10 to 400 times slower than float32. `TSUGI_CPU_PRODUCT` overrides the answer for these two dtypes.
pub fn torch_product_is_fast(dtype: DType) -> bool {
    match dtype {
        DType::F32 | DType::F64 => true,
        DType::BF16 => forced().unwrap_or(features().avx512 || features().arm_bf16),
        DType::F16 => forced().unwrap_or(features().avx512_fp16),
        _ => false,
    }
}

/// Whether torch's float32 matmul with a thin matrix beats this crate's, which it does with MKL on Intel's AVX-512.
pub(crate) fn torch_thin_product_is_faster() -> bool {
    forced().unwrap_or(features().intel && features().avx512)
}
