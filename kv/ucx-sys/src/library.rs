//! Loads UCX once per process and checks its version.
//!
//! The library is never unloaded, because it installs thread and exit handlers.

use std::ffi::{CStr, c_char, c_int, c_uint};
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use libloading::os::unix::{Library as Handle, RTLD_GLOBAL, RTLD_LAZY, RTLD_LOCAL, RTLD_NOW};
use thiserror::Error;

use crate::bindings::{Api, UCS_ERR_LAST, UCS_INPROGRESS, ucs_status_ptr_t, ucs_status_t};

/// The oldest UCX version tested with these bindings.
pub const MIN_VERSION: Version = Version {
    major: 1,
    minor: 13,
    patch: 0,
};

const UCP_SONAME: &str = "libucp.so.0";
/// UCX's shared libraries, in dependency order.
const LIBRARIES: [&str; 4] = ["libucm.so.0", "libucs.so.0", "libuct.so.0", UCP_SONAME];

/// A version of UCX.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// Incremented for ABI changes.
    pub major: u32,
    /// Incremented for new features.
    pub minor: u32,
    /// Incremented for bug fixes.
    pub patch: u32,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The reason UCX could not be loaded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LoadError {
    /// The library, a dependency or a symbol is missing.
    #[error("{0}")]
    NotFound(String),
    /// The library's version is incompatible with the bindings.
    #[error("UCX {0} is not supported; install {MIN_VERSION} or a later 1.x release")]
    Version(Version),
    /// Another copy is in use in this process.
    #[error("UCX is already loaded from {0}")]
    AlreadyLoaded(PathBuf),
}

/// A failed UCX call.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{call}: {message}")]
pub struct UcxError {
    /// Name of the failed call.
    pub call: &'static str,
    /// Negative `ucs_status_t` value.
    pub code: i8,
    /// UCX's description of the status.
    pub message: String,
}

/// The loaded UCX library.
#[derive(Debug)]
pub struct Library {
    pub(crate) api: Api,
    version: Version,
    path: PathBuf,
}

static LOADED: Mutex<Option<(Option<PathBuf>, Arc<Library>)>> = Mutex::new(None);

impl Library {
    /// Loads `libucp.so.0` from `path`. `None` selects `../ucx/lib` from the executable's
    /// directory, or else the system's library. Its dependencies must be in the same directory, as
    /// in PyPI's `libucx` wheel. Later calls with the same path return the same instance.
    /// `quiet` disables UCX's logging to stdout.
    pub fn load(path: Option<&Path>, quiet: bool) -> Result<Arc<Self>, LoadError> {
        let mut loaded = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((loaded_path, library)) = &*loaded {
            return match loaded_path.as_deref() == path {
                true => Ok(Arc::clone(library)),
                false => Err(LoadError::AlreadyLoaded(library.path.clone())),
            };
        }

        let file = path.map(Path::to_owned).or_else(find_bundled);
        let library = Arc::new(open(file.as_deref(), quiet)?);
        *loaded = Some((path.map(Path::to_owned), Arc::clone(&library)));
        Ok(library)
    }

    /// The version reported by the library.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Converts a negative status to an error.
    pub(crate) fn check(&self, call: &'static str, status: ucs_status_t) -> Result<(), UcxError> {
        if status >= 0 {
            Ok(())
        } else {
            Err(self.status_error(call, status))
        }
    }

    pub(crate) fn status_error(&self, call: &'static str, status: ucs_status_t) -> UcxError {
        // SAFETY: `ucs_status_string` accepts any value and returns a static string.
        let message = unsafe { CStr::from_ptr((self.api.ucs_status_string)(status)) };
        UcxError {
            call,
            code: status,
            message: message.to_string_lossy().into_owned(),
        }
    }

    /// Returns the pending request, or `None` if the operation completed immediately.
    pub(crate) fn decode_status_ptr(
        &self,
        call: &'static str,
        status_ptr: ucs_status_ptr_t,
    ) -> Result<Option<ucs_status_ptr_t>, UcxError> {
        // UCX encodes errors as the top 100 pointer values.
        let value = status_ptr as isize;
        if value == 0 {
            Ok(None)
        } else if (isize::from(UCS_ERR_LAST)..0).contains(&value) {
            Err(self.status_error(call, value as ucs_status_t))
        } else {
            Ok(Some(status_ptr))
        }
    }

    /// Returns whether `request` has completed.
    ///
    /// # Safety
    /// `request` was returned by an operation and not freed.
    pub(crate) unsafe fn is_complete(
        &self,
        call: &'static str,
        request: ucs_status_ptr_t,
    ) -> Result<bool, UcxError> {
        // SAFETY: guaranteed by the caller.
        let status = unsafe { (self.api.ucp_request_check_status)(request) };
        self.check(call, status)?;
        Ok(status != UCS_INPROGRESS)
    }
}

/// Returns `PREFIX/ucx/lib/libucp.so.0` for an executable in `PREFIX/bin`, as in the image.
fn find_bundled() -> Option<PathBuf> {
    let executable = std::env::current_exe().ok()?;
    let bundle = executable.parent()?.parent()?.join("ucx");
    let library = bundle.join("lib").join(UCP_SONAME);

    // Under a shared prefix such as /tmp, another user could plant a library.
    let owner = bundle.symlink_metadata().ok()?.uid();
    let is_trusted = owner == 0 || owner == executable.metadata().ok()?.uid();
    (is_trusted && library.exists()).then_some(library)
}

/// Uses the dynamic loader's message, which includes the file name.
fn not_found(error: impl std::error::Error) -> LoadError {
    LoadError::NotFound(
        error
            .source()
            .map_or_else(|| error.to_string(), ToString::to_string),
    )
}

fn dlopen(name: impl libloading::AsFilename, flags: c_int) -> Result<Handle, LoadError> {
    // SAFETY: UCX's initializers only set up its own state and signal handlers, which
    // `undo_global_hooks` removes.
    unsafe { Handle::open(Some(name), flags) }.map_err(not_found)
}

fn open(path: Option<&Path>, quiet: bool) -> Result<Library, LoadError> {
    let library = match path {
        None => dlopen(UCP_SONAME, RTLD_NOW | RTLD_LOCAL)?,
        Some(path) => {
            // A wheel's libraries search their build-time paths, so preload the dependencies by
            // full path. They depend on each other, which requires lazy binding.
            for dependency in &LIBRARIES[..3] {
                let file = path.with_file_name(dependency);
                match dlopen(&file, RTLD_LAZY | RTLD_GLOBAL) {
                    // Never unloaded, because libucp depends on it.
                    Ok(library) => std::mem::forget(library),
                    // conda-forge's forbid lazy binding, but find each other.
                    Err(_) if file.exists() => {}
                    Err(error) => return Err(error),
                }
            }
            dlopen(path, RTLD_NOW | RTLD_GLOBAL)?
        }
    };

    let library = libloading::Library::from(library);
    let version = query_version(&library)?;
    if version.major != MIN_VERSION.major || version < MIN_VERSION {
        std::mem::forget(library);
        return Err(LoadError::Version(version));
    }

    undo_global_hooks(&library, quiet);
    // SAFETY: the version check guarantees matching signatures, and the library is never unloaded.
    let api = unsafe { Api::find(&library) };
    std::mem::forget(library);

    Ok(Library {
        api: api.map_err(not_found)?,
        version,
        path: path.unwrap_or(Path::new(UCP_SONAME)).to_owned(),
    })
}

fn query_version(library: &libloading::Library) -> Result<Version, LoadError> {
    type GetVersion =
        unsafe extern "C" fn(major: *mut c_uint, minor: *mut c_uint, patch: *mut c_uint);
    // SAFETY: the signature is the same in every UCX version.
    let get = unsafe { library.get::<GetVersion>("ucp_get_version\0") }.map_err(not_found)?;
    let mut major = 0;
    let mut minor = 0;
    let mut patch = 0;
    // SAFETY: all three out-pointers are valid.
    unsafe { get(&raw mut major, &raw mut minor, &raw mut patch) };
    Ok(Version {
        major,
        minor,
        patch,
    })
}

/// Removes UCX's fatal signal handlers, its cache of memory types and, if `quiet`, its logging.
/// Missing symbols are ignored.
fn undo_global_hooks(library: &libloading::Library, quiet: bool) {
    type Disable = unsafe extern "C" fn();
    // SAFETY: `void ucs_debug_disable_signals(void)` since UCX 1.6. It restores the previous
    // handlers.
    if let Ok(disable) = unsafe { library.get::<Disable>("ucs_debug_disable_signals\0") } {
        // SAFETY: as above.
        unsafe { disable() };
    }
    type Set = unsafe extern "C" fn(name: *const c_char, value: *const c_char) -> ucs_status_t;
    // SAFETY: `ucs_status_t ucs_global_opts_set_value(const char *, const char *)` since UCX 1.4.
    let Ok(set) = (unsafe { library.get::<Set>("ucs_global_opts_set_value\0") }) else {
        return;
    };

    // The cache learns of GPU allocations through the CUDA runtime, which this process does not use.
    let no_cache = (c"MEMTYPE_CACHE", c"n");
    let no_logs = quiet.then_some((c"LOG_LEVEL", c"fatal"));
    for (name, value) in no_logs.into_iter().chain([no_cache]) {
        // SAFETY: both strings are NUL-terminated, and UCX rejects unknown option names.
        let _status = unsafe { set(name.as_ptr(), value.as_ptr()) };
    }
}
