//! Keeps glibc's name service switch (NSS) from loading the host's modules into a static program.
//!
//! For each lookup, glibc loads the modules that `/etc/nsswitch.conf` names, such as `myhostname` and `resolve` on Debian's
//! cloud images. A module brings the host's own glibc with it, and the program crashes if that version differs from the
//! linked one (<https://github.com/rust-lang/rust/issues/100711>). `files` and `dns` are part of glibc since 2.34.

/// Makes every lookup of this process, in any library, use only `/etc` and DNS. A static program must call this first.
pub fn use_built_in_sources() {
    #[cfg(target_env = "gnu")]
    glibc::configure_all();
}

#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate wraps this function of glibc")]
mod glibc {
    use std::ffi::{CStr, c_char, c_int};

    /// The databases of nsswitch.conf(5), each with its sources.
    const DATABASES: [(&CStr, &CStr); 14] = [
        (c"aliases", c"files"),
        (c"ethers", c"files"),
        (c"group", c"files"),
        (c"gshadow", c"files"),
        (c"hosts", c"files dns"),
        (c"initgroups", c"files"),
        (c"netgroup", c"files"),
        (c"networks", c"files"),
        (c"passwd", c"files"),
        (c"protocols", c"files"),
        (c"publickey", c"files"),
        (c"rpc", c"files"),
        (c"services", c"files"),
        (c"shadow", c"files"),
    ];

    unsafe extern "C" {
        /// From `<nss.h>`. Overrides one line of `/etc/nsswitch.conf`, and stops glibc from reading that file again.
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    pub(super) fn configure_all() {
        for (database, sources) in DATABASES {
            // SAFETY: Both arguments are static C strings.
            let result = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
            assert_eq!(result, 0, "glibc refused the NSS sources for {database:?}");
        }
    }
}
