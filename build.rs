//! Extracts the kernels' block sizes, compiles the CUDA kernels (feature `cuda`), and compiles the C++ bridge against PyTorch's
//! headers (feature `extension`).

use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=kernels");
    println!("cargo:rerun-if-env-changed={DEVICES}");
    let sources = kernel_sources();
    block_sizes(&sources);
    println!("cargo:rustc-env=KERNELS_HASH={}", hash_of(&sources));
    if std::env::var_os("CARGO_FEATURE_CUDA").is_some() {
        kernels(&sources);
    }
    if std::env::var_os("CARGO_FEATURE_EXTENSION").is_some() {
        bridge();
    }
}

/// Returns the CUDA sources and headers in `kernels/`, sorted.
fn kernel_sources() -> Vec<PathBuf> {
    let mut sources: Vec<PathBuf> = std::fs::read_dir("kernels")
        .expect("kernels/ is part of the package")
        .map(|entry| entry.expect("kernels/ can be read").path())
        .filter(|path| {
            path.extension()
                .is_some_and(|ext| ext == "cu" || ext == "cuh")
        })
        .collect();
    sources.sort();
    sources
}

/// Returns the start of the SHA-256 of the concatenated sources, which identifies the kernels in the results of `make gpu`.
fn hash_of(sources: &[PathBuf]) -> String {
    let all: String = sources.iter().map(|source| text(source)).collect();
    let digest = Sha256::digest(all);
    digest[..6].iter().map(|b| format!("{b:02x}")).collect()
}

fn out_dir() -> PathBuf {
    PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"))
}

/// Generates tile.rs from every `constexpr int NAME = value;` in the kernels, so that each block size is defined once.
fn block_sizes(sources: &[PathBuf]) {
    let mut out = String::new();
    for source in sources {
        let text = std::fs::read_to_string(source).expect("a kernel is text");
        for line in text.lines() {
            let Some((name, value)) = line
                .strip_prefix("constexpr int ")
                .and_then(|rest| rest.strip_suffix(';'))
                .and_then(|rest| rest.split_once(" = "))
            else {
                continue;
            };
            let file = source.file_name().unwrap_or_default().to_string_lossy();
            let _ = writeln!(out, "/// `{file}`.\npub const {name}: usize = {value};");
        }
    }
    std::fs::write(out_dir().join("tile.rs"), out).expect("OUT_DIR is writable");
}

/// The kernels are compiled to PTX for the first architecture and assembled for each. The PTX is also embedded, for newer GPUs.
const ARCHITECTURES: [&str; 2] = ["80", "90"];

/// The kernels that need no tensor cores are also compiled for this architecture, a T4's.
const OLDEST: &str = "75";

/// A file that includes this header is compiled only for this architecture. Its PTX would not run on any other.
const HOPPER_HEADER: &str = "#include \"hopper.cuh\"";
const HOPPER: &str = "90a";

/// Lists extra architectures to assemble for, e.g. "100 120" for the wheel. On any other GPU, the driver JIT-compiles the PTX
/// on first use.
const DEVICES: &str = "TSUGI_CUDA_DEVICES";

/// The PTX ISA version that the kernels need, and the first CUDA version whose driver supports it. nvcc always declares its
/// own, newer ISA version, which an older driver would reject.
const PTX_VERSION: &str = "8.1";
const PTX_DRIVER: u32 = 12010;

/// The CUDA compiler, assembler and fatbin packer.
#[derive(Debug)]
struct Tools {
    nvcc: PathBuf,
    ptxas: PathBuf,
    fatbinary: PathBuf,
}

impl Tools {
    /// nvcc: `NVCC`, then site-packages (nvidia-cuda-nvcc), `CUDA_HOME` and PATH.
    ///
    /// ptxas: CUDA 12's from site-packages (nvidia-cuda-nvcc-cu12), or else the one next to nvcc. A driver rejects SASS from a
    /// newer major version.
    fn find() -> Self {
        println!("cargo:rerun-if-env-changed=NVCC");
        println!("cargo:rerun-if-env-changed=CUDA_HOME");
        let nvcc = std::env::var_os("NVCC")
            .map(PathBuf::from)
            .or_else(|| find_nvidia_file("cu*/bin/nvcc"))
            .or_else(|| Some(Path::new(&std::env::var_os("CUDA_HOME")?).join("bin/nvcc")))
            .unwrap_or_else(|| "nvcc".into());
        Tools {
            ptxas: find_nvidia_file("cuda_nvcc/bin/ptxas")
                .unwrap_or_else(|| nvcc.with_file_name("ptxas")),
            fatbinary: nvcc.with_file_name("fatbinary"),
            nvcc,
        }
    }

    /// Compiles a file of `kernels/` into a fatbin for `devices` and returns the ptxas log.
    fn compile(&self, file: &Path, devices: &[String], fatbin: &Path) -> String {
        let folder = fatbin.with_extension("parts");
        std::fs::create_dir_all(&folder).expect("OUT_DIR is writable");
        let ptx = |architecture: &str| fatbin.with_extension(format!("{architecture}.ptx"));
        for architecture in ptx_architectures(file) {
            self.write_ptx(file, architecture, &folder, &ptx(architecture));
        }

        let mut pack = Command::new(&self.fatbinary);
        // CUDA 12 drivers cannot decompress the other modes.
        pack.args(["--64", "--compress-mode=speed", "--create"])
            .arg(fatbin);
        let mut log = String::new();
        for (device, architecture) in targets(file, devices) {
            let code = folder.join(format!("{device}.cubin"));
            let mut command = Command::new(&self.ptxas);
            command.args(["-v", &format!("-arch=sm_{device}")]);
            log += &output(command.arg(ptx(architecture)).arg("-o").arg(&code));
            pack.arg(image("elf", device, &code));
        }
        let usual = ARCHITECTURES[0];
        if ptx_architectures(file).contains(&usual) {
            pack.arg(image("ptx", usual, &ptx(usual)));
        }
        output(&mut pack);
        std::fs::remove_dir_all(&folder).expect("OUT_DIR is writable");
        log
    }

    fn write_ptx(&self, file: &Path, architecture: &str, scratch: &Path, ptx: &Path) {
        // Including the file through -I keeps nvcc's input independent of the checkout path.
        let source = scratch.join("kernels.cu");
        std::fs::write(&source, "").expect("OUT_DIR is writable");
        let mut command = Command::new(&self.nvcc);
        command.args(["-std=c++17", "-O3", "-ptx", "-I", "kernels", "-include"]);
        command.arg(file.file_name().unwrap_or_default());
        command.arg(format!("-arch=compute_{architecture}"));
        output(command.arg(&source).arg("-o").arg(ptx));
        std::fs::write(ptx, for_older_drivers(&text(ptx))).expect("OUT_DIR is writable");
    }
}

/// Returns the architectures for which a file of `kernels/` is compiled to PTX.
fn ptx_architectures(file: &Path) -> &'static [&'static str] {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    if text(file).contains(HOPPER_HEADER) {
        &[HOPPER]
    } else if name.starts_with("lora_") || name == "int8_matmul.cu" {
        &[ARCHITECTURES[0]]
    } else {
        &[OLDEST, ARCHITECTURES[0]]
    }
}

/// Returns each device for which a file is assembled, with the architecture of the PTX for it.
fn targets<'a>(file: &Path, devices: &'a [String]) -> Vec<(&'a str, &'static str)> {
    let mut targets = Vec::new();
    for &architecture in ptx_architectures(file) {
        if architecture == ARCHITECTURES[0] {
            targets.extend(devices.iter().map(|device| (device.as_str(), architecture)));
        } else {
            targets.push((architecture, architecture));
        }
    }
    targets
}

/// Formats a fatbinary `--image3` argument.
fn image(kind: &str, device: &str, file: &Path) -> String {
    format!("--image3=kind={kind},sm={device},file={}", file.display())
}

/// Rewrites the `.version` directive to [`PTX_VERSION`]. ptxas then rejects any newer instruction.
fn for_older_drivers(ptx: &str) -> String {
    let at = ptx.find("\n.version ").expect("PTX says its version") + 1;
    let rest = ptx[at..].find('\n').map_or("", |end| &ptx[at + end..]);
    // This newer pragma only tells tools which bytes of a wide load are used.
    let lines = rest.split_inclusive('\n');
    let rest: String = lines
        .filter(|line| !line.contains(".pragma \"used_bytes_mask"))
        .collect();
    format!("{}.version {PTX_VERSION}{rest}", &ptx[..at])
}

/// Compiles each changed kernel file into its own fatbin and generates resources.rs, with the fatbins and each kernel's
/// resource usage. Reuses the output of other builds, such as the test build.
fn kernels(sources: &[PathBuf]) {
    let (out, tools) = (out_dir(), Tools::find());
    let folders = |of: PathBuf| std::fs::read_dir(of).into_iter().flatten().flatten();
    // OUT_DIR is TARGET/PROFILE/build/PACKAGE/HASH/out.
    let builds = Path::new("build").join(env!("CARGO_PKG_NAME"));
    let others: Vec<PathBuf> = folders(out.join("../../../../.."))
        .flat_map(|profile| folders(profile.path().join(&builds)))
        .map(|build| build.path().join("out"))
        .collect();
    let mut devices = ARCHITECTURES.map(String::from).to_vec();
    let further = std::env::var(DEVICES).unwrap_or_default();
    devices.extend(further.split_whitespace().map(String::from));

    let files: Vec<&PathBuf> = sources
        .iter()
        .filter(|path| path.extension().is_some_and(|ext| ext == "cu"))
        .collect();
    let next = AtomicUsize::new(0);
    // cargo sets NUM_JOBS from --jobs or CARGO_BUILD_JOBS, and by default to the number of CPUs.
    let workers = std::env::var("NUM_JOBS").map_or(1, |jobs| jobs.parse().unwrap_or(1));
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                    // The cache key: every input, including this file. It is written last, so that an interrupted build is
                    // redone.
                    let made_from = format!(
                        "{tools:?} {devices:?}\n{}{}",
                        include_str!("build.rs"),
                        with_headers(file, &mut BTreeSet::new())
                    );
                    let file_name = file.file_name().unwrap_or_default();
                    let in_folder = |folder: &Path, extension: &str| {
                        folder.join(file_name).with_extension(extension)
                    };
                    let has_it = |folder: &Path| {
                        std::fs::read_to_string(in_folder(folder, "made_from"))
                            .is_ok_and(|old| old == made_from)
                    };
                    let name = |extension: &str| in_folder(&out, extension);
                    if has_it(&out) {
                        continue;
                    }
                    if let Some(other) = others.iter().find(|other| has_it(other)) {
                        let ptx = ptx_architectures(file).iter().map(|a| format!("{a}.ptx"));
                        for extension in ptx.chain(["fatbin".into(), "log".into()]) {
                            std::fs::copy(in_folder(other, &extension), name(&extension))
                                .expect("what is compiled can be copied");
                        }
                    } else {
                        let log = tools.compile(file, &devices, &name("fatbin"));
                        std::fs::write(name("log"), log).expect("OUT_DIR is writable");
                    }
                    std::fs::write(name("made_from"), made_from).expect("OUT_DIR is writable");
                }
            });
        }
    });

    let (mut fatbins, mut ptx, mut table) = (String::new(), String::new(), String::new());
    for file in files {
        let name = out.join(file.file_name().unwrap_or_default());
        let kernels = resources(&text(&name.with_extension("log")), &mut table);
        let _ = writeln!(
            fatbins,
            "    (&Aligned(*include_bytes!({:?})), &{:?}),",
            name.with_extension("fatbin"),
            Vec::from_iter(kernels)
        );
        for architecture in ptx_architectures(file).iter().filter(|&&a| a != HOPPER) {
            let path = name.with_extension(format!("{architecture}.ptx"));
            let _ = writeln!(ptx, "    ({architecture}, include_str!({path:?})),");
        }
    }
    let names: Vec<String> = devices
        .iter()
        .map(|device| format!("sm_{device}"))
        .collect();
    let assembler = output(Command::new(&tools.ptxas).arg("--version"));
    let made_by = release(&assembler);
    let major = made_by.split('.').next().and_then(|n| n.parse().ok());
    let written = format!(
        "/// SASS and PTX of the kernels, a fatbin for each file, and their names.\n\
         pub static FATBINS: &[(&Aligned<[u8]>, &[&str])] = &[\n{fatbins}];\n\
         /// The PTX of each file and architecture, for the tests that run it on a CPU.\n\
         #[cfg(feature = \"executor\")]\n\
         pub static PTX: &[(u32, &str)] = &[\n{ptx}];\n\
         /// (kernel, architecture, registers, bytes spilled, bytes of static shared memory)\n\
         pub const RESOURCES: &[(&str, &str, u32, u32, u32)] = &[\n{table}];\n\
         /// What the fatbins hold, in words.\n\
         pub const ARCHITECTURES: &str = \"{}, sm_{OLDEST} except for LoRA, and PTX for compute_{}, made by CUDA {made_by}\";\n\
         /// The first CUDA version, as drivers count them, whose driver loads them.\n\
         pub const OLDEST_DRIVER: i32 = {};\n",
        names.join(", "),
        ARCHITECTURES[0],
        PTX_DRIVER.max(1000 * major.unwrap_or(0))
    );
    std::fs::write(out.join("resources.rs"), written).expect("OUT_DIR is writable");
}

/// Extracts the release, e.g. "12.9", from a CUDA tool's version output.
fn release(version: &str) -> &str {
    let after = version.split_once("release ").map_or("", |(_, rest)| rest);
    after.split(',').next().unwrap_or_default()
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// A kernel file and the headers that it includes, each once.
fn with_headers(path: &Path, seen: &mut BTreeSet<PathBuf>) -> String {
    let mut all = text(path);
    for line in all.clone().lines() {
        let header = line
            .strip_prefix("#include \"")
            .and_then(|rest| rest.strip_suffix(".cuh\""))
            .map(|stem| path.with_file_name(format!("{stem}.cuh")));
        if let Some(header) = header
            && seen.insert(header.clone())
        {
            all += &with_headers(&header, seen);
        }
    }
    all
}

/// Appends each kernel's resource usage from the ptxas log to `table`, and returns the kernel names.
fn resources(log: &str, table: &mut String) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let (mut kernel, mut arch, mut spilled) = ("", "", 0);
    for line in log.lines() {
        if let Some((_, rest)) = line.split_once("Compiling entry function '") {
            let mut quoted = rest.split('\'');
            kernel = quoted.next().unwrap_or_default();
            arch = quoted.nth(1).unwrap_or_default();
        } else if line.contains("bytes spill stores") {
            spilled = number_before(line, " bytes spill stores")
                + number_before(line, " bytes spill loads");
        } else if line.contains(" registers") {
            let registers = number_before(line, " registers");
            let shared = number_before(line, " bytes smem");
            names.insert(kernel.to_owned());
            let _ = writeln!(
                table,
                "    (\"{kernel}\", \"{arch}\", {registers}, {spilled}, {shared}),"
            );
        }
    }
    names
}

/// Parses the number before `word`, or returns 0 if there is none.
fn number_before(line: &str, word: &str) -> u32 {
    line.split_once(word)
        .and_then(|(head, _)| head.rsplit([' ', ',']).next())
        .and_then(|digits| digits.parse().ok())
        .unwrap_or(0)
}

/// Finds a file of the `nvidia` packages in site-packages.
fn find_nvidia_file(pattern: &str) -> Option<PathBuf> {
    let code = "import importlib.util as u, glob, sys; s = u.find_spec('nvidia'); print(next((f for d in (s.submodule_search_locations if s else []) for f in sorted(glob.glob(d + '/' + sys.argv[1]))), ''))";
    let path = python(&["-c", code, pattern]).1.ok()?;
    (!path.is_empty()).then(|| path.into())
}

/// Runs `PYO3_PYTHON` (default `python3`) and returns the interpreter's name and its output.
fn python(arguments: &[&str]) -> (String, std::io::Result<String>) {
    println!("cargo:rerun-if-env-changed=PYO3_PYTHON");
    let python = std::env::var("PYO3_PYTHON").unwrap_or_else(|_| "python3".into());
    let output = Command::new(&python).args(arguments).output();
    let printed = output.map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
    (python, printed)
}

/// Runs a command and returns its stdout and stderr. Fails the build with that output on error.
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| {
        panic!(
            "could not run {:?}: {error}; install nvidia-cuda-nvcc, or set NVCC or CUDA_HOME",
            command.get_program()
        )
    });
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(output.status.success(), "{command:?} failed:\n{text}");
    text
}

/// Compiles the cxx bridges and cpp/, and links libtorch_cpu by name: Python imports torch first, so the
/// library is found by its SONAME and no path is built in.
fn bridge() {
    let torch = torch_dir();
    let mut build = cxx_build::bridges([
        "src/torch.rs",
        "src/bridge/decode.rs",
        "src/bridge/experts.rs",
        "src/bridge/head.rs",
        "src/bridge/int8.rs",
        "src/bridge/layers.rs",
        "src/bridge/lora.rs",
        "src/bridge/recurrence.rs",
        "src/bridge/sync.rs",
    ]);
    if std::env::var_os("CARGO_FEATURE_CUDA").is_some() {
        build.define("TSUGI_CUDA", None);
    }
    build
        .files(["cpp/torch.cpp", "cpp/ops.cpp", "cpp/old_versions.S"])
        .files(["cpp/decoder.cpp", "cpp/system.cpp"])
        .std("c++20")
        .include(torch.join("include"))
        .include(torch.join("include/torch/csrc/api/include"))
        // The oldest torch whose ABI the binary uses.
        .define("TORCH_TARGET_VERSION", "0x020b000000000000")
        .flag_if_supported("-Wno-unused-parameter")
        .flag_if_supported("-fvisibility=hidden")
        // Keep the build machine's paths out of error messages.
        .flag_if_supported(format!(
            "-ffile-prefix-map={}/=",
            torch.join("include").display()
        ))
        .flag_if_supported(format!("-ffile-prefix-map={}/=", out_dir().display()))
        // Nothing refers to ops.cpp: its tables register themselves when the library is loaded.
        .link_lib_modifier("+whole-archive")
        .compile("tsugi_bridge");
    println!("cargo:rerun-if-changed=cpp");
    println!(
        "cargo:rustc-link-search=native={}",
        torch.join("lib").display()
    );
    println!("cargo:rustc-link-lib=dylib=torch_cpu");
}

/// The installed torch package: `TORCH_DIR`, or that of the Python in `PYO3_PYTHON` (else `python3`).
fn torch_dir() -> PathBuf {
    println!("cargo:rerun-if-env-changed=TORCH_DIR");
    if let Some(dir) = std::env::var_os("TORCH_DIR") {
        return checked(PathBuf::from(dir), "TORCH_DIR");
    }
    // Finding the package does not import it: an import of torch takes seconds.
    let code = "import importlib.util as u; s = u.find_spec('torch'); print(s.submodule_search_locations[0] if s else '')";
    let (python, found) = python(&["-c", code]);
    let found = found.unwrap_or_else(|error| {
        panic!("could not run {python} to find torch: {error}; set PYO3_PYTHON or TORCH_DIR")
    });
    checked(found.into(), &python)
}

fn checked(dir: PathBuf, from: &str) -> PathBuf {
    let header = Path::new("include/torch/csrc/stable/tensor.h");
    if !dir.join(header).is_file() {
        panic!(
            "torch >= 2.11 was not found through {from} ({} has no {}); install torch there, or set PYO3_PYTHON or TORCH_DIR",
            dir.display(),
            header.display()
        );
    }
    dir
}
