//! Compiles the programs in `tests/kernels/` with the host compiler when they are out of date.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::SystemTime;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the latest modification time of the C++ sources in `kernels/`, `tests/kernels/` and directories in `flags`.
fn newest_source(flags: &[&str]) -> SystemTime {
    let ours = ["kernels", "tests/kernels"].map(|dir| root().join(dir));
    let others = flags.iter().map(PathBuf::from).filter(|flag| flag.is_dir());
    ours.into_iter()
        .chain(others)
        .flat_map(|dir| std::fs::read_dir(dir).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            path.extension()
                .is_some_and(|end| end != "py" && end != "rs")
        })
        .map(|path| path.metadata().unwrap().modified().unwrap())
        .max()
        .unwrap()
}

/// Builds a program, or a variant with `extra` flags that `suffix` distinguishes.
pub fn build(name: &str, suffix: &str, extra: &[&str]) -> PathBuf {
    let program = Path::new(env!("OUT_DIR")).join(format!("kernels-{name}{suffix}"));
    let built = std::fs::metadata(&program).and_then(|m| m.modified());
    if built.is_ok_and(|time| time > newest_source(extra)) {
        return program;
    }
    let compiler = std::env::var("CXX").unwrap_or_else(|_| "c++".into());
    // Build under a per-process name and rename atomically, since two test runs may build concurrently.
    let unfinished = program.with_extension(std::process::id().to_string());
    let output = Command::new(&compiler)
        // Compile time dominates run time for these programs.
        .args(["-std=c++17", "-x", "c++", "-Og", "-fno-strict-aliasing"])
        // Silence nvcc's pragmas, and names that only they use.
        .args([
            "-Wall",
            "-Wextra",
            "-Werror",
            "-Wno-unknown-pragmas",
            "-Wno-unused-variable",
        ])
        .args(extra)
        .arg("-I")
        .arg(root().join("kernels"))
        .arg("-I")
        .arg(root().join("tests/kernels"))
        .arg(root().join("tests/kernels").join(format!("{name}.cpp")))
        .arg("-o")
        .arg(&unfinished)
        .output()
        .unwrap_or_else(|error| panic!("could not run {compiler}: {error}; set CXX"));
    assert!(output.status.success(), "{name}: {}", text(&output));
    std::fs::rename(&unfinished, &program).unwrap();
    program
}

pub fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}
