//! The package of the generated service, and how its build is measured.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The CPU time is the shortest of this many builds.
const BUILDS: usize = 3;

const MANIFEST: &str = r#"
[package]
name = "service"
edition = "2024"

[workspace]

[dependencies]
axum = "0.8"
idempotent-runtime = { path = 'RUNTIME', features = ["postgres", "workflow"] }
serde = { version = "1", features = ["derive"] }
sqlx = { version = "0.9", default-features = false, features = ["postgres", "runtime-tokio"] }
tokio = { version = "1", features = ["macros", "net", "rt-multi-thread"] }
tracing = "0.1"

[profile.release]
strip = true
"#;

pub(crate) struct Package {
    folder: PathBuf,
}

impl Package {
    pub(crate) fn new() -> Self {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let runtime = workspace.join("idempotent-runtime");
        let manifest = MANIFEST.replace("RUNTIME", &runtime.to_string_lossy());
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("build-benchmark");
        fs::create_dir_all(folder.join("src")).expect("a writable target folder");
        fs::write(folder.join("Cargo.toml"), manifest).expect("a writable manifest");
        fs::copy(workspace.join("Cargo.lock"), folder.join("Cargo.lock")).expect("a lock file");
        Self { folder }
    }

    pub(crate) fn write_source(&self, source: &str) {
        fs::write(self.folder.join("src/main.rs"), source).expect("a writable source file");
    }

    /// The instructions that a debug build passes to LLVM, without debug information.
    pub(crate) fn ir_lines(&self) -> f64 {
        let file = self.folder.join("service.ll");
        let emit = format!("--emit=llvm-ir={}", file.display());
        self.cargo(&["rustc", "--", &emit, "-Cdebuginfo=0", "-Ccodegen-units=1"]);
        let ir = fs::read_to_string(file).expect("the IR of the service");
        // Only the instructions in the body of a function are indented by two spaces.
        let is_instruction = |line: &&str| line.starts_with("  ") && !line.starts_with("   ");
        ir.lines().filter(is_instruction).count() as f64
    }

    pub(crate) fn stripped_bytes(&self) -> f64 {
        self.cargo(&["build", "--release"]);
        let binary = fs::metadata(self.folder.join("target/release/service"));
        binary.expect("the binary of the service").len() as f64
    }

    /// The CPU time of a debug build of the service, whose dependencies are built already.
    pub(crate) fn cpu_millis(&self) -> f64 {
        let builds = (0..BUILDS).map(|_| {
            let source = fs::read_to_string(self.folder.join("src/main.rs"));
            self.write_source(&source.expect("a source file"));
            let before = cpu_millis_of_children();
            self.cargo(&["build"]);
            cpu_millis_of_children() - before
        });
        builds.fold(f64::INFINITY, f64::min)
    }

    fn cargo(&self, args: &[&str]) {
        let status = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .arg("--quiet")
            .args(args)
            .current_dir(&self.folder)
            .env("CARGO_TARGET_DIR", self.folder.join("target"))
            .env("CARGO_INCREMENTAL", "0")
            .status();
        assert!(status.expect("Cargo starts").success(), "the build fails");
    }
}

/// The sum of `cutime` and `cstime` in `proc_pid_stat(5)`. Linux reports them in units of 10 ms.
fn cpu_millis_of_children() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").expect("this benchmark needs Linux");
    let (_, after_name) = stat.rsplit_once(") ").expect("the name of this process");
    let times = after_name.split(' ').skip(13).take(2);
    let ticks = times.map(|ticks| ticks.parse::<f64>().expect("a number of ticks"));
    ticks.sum::<f64>() * 10.0
}
