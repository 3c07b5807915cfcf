//! Runs the CUDA kernels on the CPU: compiles `kernels/*.cu` with the host compiler against the executor
//! in `kernels/simt.h`, compares them with fp64, and again under the address and undefined-behaviour sanitizers.
//!
//! The programs are in `tests/kernels/`.

use super::build::{build, text};
use super::sampling;
use std::process::{Command, Output};

/// Omits the checks that AddressSanitizer already covers, which take 1/4 of the compile time.
const SANITIZE: &[&str] = &[
    "-fsanitize=address,undefined",
    "-fno-sanitize=null,object-size,pointer-overflow",
    "-fno-sanitize-recover=all",
];

/// The pairs of input and adapter dtypes. Outside `make test-all`, the LoRA programs are compiled for only one of them.
const DTYPES: [&str; 6] = [
    "bf16,bf16",
    "bf16,float",
    "f16,f16",
    "f16,float",
    "float,float",
    "double,double",
];

fn run(name: &str, sanitized: bool, args: &[&str]) -> Output {
    let mut suffix = String::new();
    let mut flags = Vec::new();
    if sanitized {
        suffix += "-sanitized";
        flags.extend(SANITIZE);
    }

    let dtypes = sampling::sample(DTYPES, DTYPES.len(), 1)[0];
    let only_these = format!("-DONLY_DTYPES={dtypes}");
    if name.starts_with("lora_") && !sampling::is_exhaustive() {
        suffix += &format!("-{dtypes}");
        flags.push(only_these.as_str());
    }

    let program = build(name, &suffix, &flags);
    Command::new(program)
        .args(args)
        // A fiber abandoned after a fault never frees its memory.
        .env("ASAN_OPTIONS", "detect_leaks=0")
        .output()
        .unwrap()
}

fn passes(name: &str, sanitized: bool) {
    let output = run(name, sanitized, &[]);
    assert!(output.status.success(), "{}", text(&output));
    assert!(
        text(&output).contains(" checks, 0 failures"),
        "{}",
        text(&output)
    );
}

#[test]
fn every_detector_finds_its_fault() {
    passes("faults", false);
}

#[test]
#[ignore = "long: builds with the sanitizers"]
fn out_of_bounds_access_is_found() {
    passes("faults", true);
    for fault in ["shared_bounds", "global_bounds"] {
        let output = run("faults", true, &[fault]);
        assert!(!output.status.success(), "{fault} was not found");
        assert!(
            text(&output).contains("AddressSanitizer: heap-buffer-overflow"),
            "{fault}: {}",
            text(&output)
        );
    }
}

#[test]
#[ignore = "long: counts memory traffic and bank conflicts"]
fn kernels_have_no_redundant_traffic_or_bank_conflicts() {
    passes("lean", false);
}

/// Runs a program under the sanitizers. `make test-all` also runs the build without them.
fn passes_sanitized(name: &str) {
    passes(name, true);
    if sampling::is_exhaustive() {
        passes(name, false);
    }
}

#[test]
#[ignore = "long: all edge cases, under the sanitizers"]
fn lora_forward_kernels() {
    passes_sanitized("lora_forward");
}

#[test]
#[ignore = "long: all edge cases, under the sanitizers"]
fn lora_backward_kernels() {
    passes_sanitized("lora_backward");
}

#[test]
#[ignore = "long: all edge cases, under the sanitizers"]
fn buffer_kernels() {
    passes_sanitized("buffer");
}

#[test]
#[ignore = "long: all edge cases, under the sanitizers"]
fn wire_kernels() {
    passes_sanitized("wire");
}

#[test]
#[ignore = "long: all edge cases, under the sanitizers"]
fn decoder_kernels() {
    passes_sanitized("decoder");
}

/// The CPU and CUDA dropout masks are bitwise identical.
#[test]
fn masks_match_the_cpu() {
    use crate::philox::{Dropout, threshold};
    const ADAPTERS: usize = 3;
    const ROWS: usize = 17;
    const COLUMNS: usize = 203;
    for (p, rng) in [
        (0.1, [42, 7]),
        (0.5, [-1, -1]),
        (0.9, [1 << 40, 5 << 32 | 9]),
    ] {
        let numbers = [
            rng[0],
            rng[1],
            i64::from(threshold(p)),
            ADAPTERS as i64,
            ROWS as i64,
            COLUMNS as i64,
        ];
        let args = numbers.map(|n| n.to_string());
        let output = run("mask", false, &args.each_ref().map(String::as_str));
        assert!(output.status.success(), "{}", text(&output));
        let got = String::from_utf8(output.stdout).unwrap();
        let mut want = String::new();
        for adapter in 0..ADAPTERS {
            let dropout = Dropout::new(p, rng, adapter).unwrap();
            for row in 0..ROWS {
                let mut bits = [0; COLUMNS.div_ceil(8)];
                dropout.keep(row, 0, &mut bits);
                let kept = |column: usize| bits[column / 8] >> (column % 8) & 1 == 1;
                want.extend((0..COLUMNS).map(|column| if kept(column) { '1' } else { '0' }));
                want.push('\n');
            }
        }
        assert_eq!(got, want, "p = {p}, rng = {rng:?}");
    }
}
