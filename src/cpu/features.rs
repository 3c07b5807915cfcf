//! What this CPU supports.

use std::sync::OnceLock;

/// The CPU features that decide between kernels.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Features {
    /// AVX2, FMA and F16C.
    pub avx2: bool,
    pub avx_vnni: bool,
    /// AVX-512 BW, DQ and VL.
    pub avx512: bool,
    pub avx512_vnni: bool,
    pub avx512_bf16: bool,
    pub amx: bool,
    pub amx_fp16: bool,
    pub intel: bool,
    /// int16 multiply-adds are no faster than float32 ones: Zen 1 and 2, Haswell, Broadwell, and CPUs with only E-cores.
    pub slow_int16: bool,
    /// Arm's int8 dot product, from Neoverse N1 and Apple M1 on.
    pub arm_dot: bool,
    /// Arm's bfloat16 extension, from Neoverse V1 and Apple M2 on.
    pub arm_bf16: bool,
    pub apple: bool,
}

/// The features of this CPU. `ONEDNN_MAX_CPU_ISA` hides the later ones, as it does from torch's matmuls.
pub(super) fn features() -> Features {
    static FEATURES: OnceLock<Features> = OnceLock::new();
    *FEATURES.get_or_init(|| {
        let limit = std::env::var("ONEDNN_MAX_CPU_ISA").unwrap_or_default();
        detect().limited_to(&limit.to_ascii_uppercase())
    })
}

impl Features {
    fn limited_to(self, limit: &str) -> Self {
        let (avx_vnni, avx512, avx512_vnni, avx512_bf16) = match limit {
            "AVX2" => (false, false, false, false),
            "AVX2_VNNI" => (true, false, false, false),
            "AVX512_CORE" => (false, true, false, false),
            "AVX512_CORE_VNNI" => (false, true, true, false),
            "AVX512_CORE_BF16" => (false, true, true, true),
            _ => return self,
        };
        Features {
            avx_vnni: self.avx_vnni && avx_vnni,
            avx512: self.avx512 && avx512,
            avx512_vnni: self.avx512_vnni && avx512_vnni,
            avx512_bf16: self.avx512_bf16 && avx512_bf16,
            amx: false,
            ..self
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[allow(unused_unsafe)] // newer compilers consider CPUID safe
fn detect() -> Features {
    use std::arch::is_x86_feature_detected as has;
    const HASWELL_AND_BROADWELL: [u32; 8] = [0x3c, 0x3f, 0x45, 0x46, 0x3d, 0x47, 0x4f, 0x56];
    /// Alder Lake-N, Sierra Forest and Grand Ridge.
    const ONLY_E_CORES: [u32; 3] = [0xbe, 0xaf, 0xb6];
    // SAFETY: every x86-64 CPU has CPUID.
    let cpuid = |leaf, subleaf| unsafe { std::arch::x86_64::__cpuid_count(leaf, subleaf) };
    let (maker, signature) = (cpuid(0, 0), cpuid(1, 0).eax);
    let intel = [maker.ebx, maker.edx, maker.ecx]
        .map(u32::to_le_bytes)
        .as_flattened()
        == b"GenuineIntel";
    let family = (signature >> 8 & 0xf) + (signature >> 20 & 0xff);
    let model = (signature >> 4 & 0xf) | (signature >> 12 & 0xf0);
    let avx2 = has!("avx2") && has!("fma") && has!("f16c");
    let avx512 = avx2 && has!("avx512bw") && has!("avx512dq") && has!("avx512vl");
    let later = if avx2 && cpuid(7, 0).eax >= 1 {
        cpuid(7, 1).eax
    } else {
        0
    };
    Features {
        avx2,
        avx_vnni: avx2 && later >> 4 & 1 == 1,
        avx512,
        avx512_vnni: avx512 && has!("avx512vnni"),
        avx512_bf16: avx512 && has!("avx512bf16"),
        amx: avx512 && cpuid(7, 0).edx >> 22 & 1 == 1 && enable_amx(),
        amx_fp16: later >> 21 & 1 == 1,
        intel,
        slow_int16: match family {
            6 => intel && (HASWELL_AND_BROADWELL.contains(&model) || ONLY_E_CORES.contains(&model)),
            _ => matches!(family, 0x17 | 0x18),
        },
        ..Features::default()
    }
}

/// Asks for permission to use AMX, and returns whether this process has it. Linux grants it from version 5.16 on.
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
fn enable_amx() -> bool {
    const ARCH_REQ_XCOMP_PERM: libc::c_long = 0x1023;
    const XFEATURE_XTILEDATA: libc::c_long = 18;
    // SAFETY: the request accesses no memory.
    unsafe {
        libc::syscall(
            libc::SYS_arch_prctl,
            ARCH_REQ_XCOMP_PERM,
            XFEATURE_XTILEDATA,
        ) == 0
    }
}

#[cfg(all(target_arch = "x86_64", not(target_os = "linux")))]
fn enable_amx() -> bool {
    true
}

#[cfg(target_arch = "aarch64")]
fn detect() -> Features {
    use std::arch::is_aarch64_feature_detected as has;
    // Bits 24 to 31 of the main ID register name the maker, also in a Linux container on a Mac.
    let maker = || {
        let text =
            std::fs::read_to_string("/sys/devices/system/cpu/cpu0/regs/identification/midr_el1")
                .ok()?;
        Some(u64::from_str_radix(text.trim().strip_prefix("0x")?, 16).ok()? >> 24 & 0xff)
    };
    Features {
        arm_dot: has!("dotprod"),
        arm_bf16: has!("bf16"),
        apple: cfg!(target_vendor = "apple") || maker() == Some(0x61),
        ..Features::default()
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn detect() -> Features {
    Features::default()
}
