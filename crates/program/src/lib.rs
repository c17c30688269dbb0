//! Code shared by all binaries. It is a separate crate so that a new commit only recompiles this crate and the
//! binaries.

/// The release and the commit in semver format: `0.2.0+cbc51b7f3a12`. Development builds omit the commit: `0.2.0+dev`.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("STACK_COMMIT"));

/// Restricts name lookups to glibc's built-in NSS backends. Otherwise a statically linked binary loads the host's NSS
/// modules as `/etc/nsswitch.conf` directs, and fails or crashes if they belong to a different libc. Call it first,
/// before spawning threads.
pub fn use_builtin_nss() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{CStr, c_char, c_int};

        unsafe extern "C" {
            // nss.h
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        const SOURCES: [(&CStr, &CStr); 3] = [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")];
        for (database, services) in SOURCES {
            // SAFETY: both are NUL-terminated strings, which the library copies. It only fails for unknown databases.
            unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        }
    }
}
