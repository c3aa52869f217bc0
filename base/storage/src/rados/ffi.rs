//! The functions of `rados/librados.h` that the driver uses, as of Ceph 16.

use std::ffi::{CString, c_char, c_int, c_void};
use std::sync::OnceLock;

use libloading::Library;
use rustix::io::Errno;

use super::Outcome;

const LIBRARY: &str = "librados.so.2";

/// Any of librados's opaque handles.
pub(super) type Handle = *mut c_void;
pub(super) type Text = *const c_char;

pub(super) const CMPXATTR_OP_EQ: u8 = 1;
pub(super) const CMPXATTR_OP_GT: u8 = 3;
pub(super) const CMPXATTR_OP_LT: u8 = 5;

/// librados sends the operation even if the pool is full, and an OSD takes it even at its failsafe limit. In a full pool, the OSD refuses
/// the operation if it creates or lengthens an object.
pub(super) const OPERATION_FULL_TRY: c_int = 64;

/// The OSD does not refuse the operation in a full pool. Without [`OPERATION_FULL_TRY`], an OSD at its failsafe limit drops it, and
/// librados never sends it again.
pub(super) const OPERATION_FULL_FORCE: c_int = 128;

type OnComplete = unsafe extern "C" fn(Handle, *mut c_void);
type OnNotify = unsafe extern "C" fn(*mut c_void, u64, u64, u64, *mut c_void, usize);

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// Each field is the function of that name with the prefix `rados_`.
        pub(super) struct Librados {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
            _library: Library,
        }

        fn load() -> Result<Librados, libloading::Error> {
            // SAFETY: the library's initialisers need nothing of us, each symbol has its type from the header, and the library is
            // never unloaded.
            unsafe {
                let library = Library::new(LIBRARY)?;
                Ok(Librados { $($name: *library.get(concat!("rados_", stringify!($name)).as_bytes())?,)* _library: library })
            }
        }
    };
}

functions! {
    create2(*mut Handle, Text, Text, u64) -> c_int;
    conf_read_file(Handle, Text) -> c_int;
    conf_parse_env(Handle, Text) -> c_int;
    conf_set(Handle, Text, Text) -> c_int;
    connect(Handle) -> c_int;
    shutdown(Handle);
    getaddrs(Handle, *mut *mut c_char) -> c_int;
    blocklist_add(Handle, Text, u32) -> c_int;
    wait_for_latest_osdmap(Handle) -> c_int;
    mon_command(Handle, *const Text, usize, Text, usize, *mut *mut c_char, *mut usize, *mut *mut c_char, *mut usize) -> c_int;
    buffer_free(*mut c_char);
    ioctx_create(Handle, Text, *mut Handle) -> c_int;
    ioctx_set_namespace(Handle, Text);
    aio_create_completion2(*mut c_void, Option<OnComplete>, *mut Handle) -> c_int;
    aio_get_return_value(Handle) -> c_int;
    aio_get_version(Handle) -> u64;
    aio_cancel(Handle, Handle) -> c_int;
    aio_release(Handle);

    create_write_op() -> Handle;
    release_write_op(Handle);
    write_op_assert_exists(Handle);
    write_op_assert_version(Handle, u64);
    write_op_omap_cmp2(Handle, Text, u8, Text, usize, usize, *mut c_int);
    write_op_create(Handle, c_int, Text);
    write_op_write(Handle, Text, usize, u64);
    write_op_append(Handle, Text, usize);
    write_op_zero(Handle, u64, u64);
    write_op_remove(Handle);
    write_op_omap_set2(Handle, *const Text, *const Text, *const usize, *const usize, usize);
    write_op_omap_rm_keys2(Handle, *const Text, *const usize, usize);
    aio_write_op_operate(Handle, Handle, Handle, Text, *mut c_void, c_int) -> c_int;

    create_read_op() -> Handle;
    release_read_op(Handle);
    read_op_read(Handle, u64, usize, *mut c_char, *mut usize, *mut c_int);
    read_op_omap_get_vals2(Handle, Text, Text, u64, *mut Handle, *mut u8, *mut c_int);
    read_op_omap_get_vals_by_keys2(Handle, *const Text, usize, *const usize, *mut Handle, *mut c_int);
    omap_get_next2(Handle, *mut *mut c_char, *mut *mut c_char, *mut usize, *mut usize) -> c_int;
    omap_get_end(Handle);
    aio_read_op_operate(Handle, Handle, Handle, Text, c_int) -> c_int;

    watch3(Handle, Text, *mut u64, OnNotify, *const c_void, u32, *mut c_void) -> c_int;
    watch_check(Handle, u64) -> c_int;
    unwatch2(Handle, u64) -> c_int;
    notify_ack(Handle, Text, u64, u64, Text, c_int) -> c_int;
    notify2(Handle, Text, Text, c_int, u64, *mut *mut c_char, *mut usize) -> c_int;
    aio_notify(Handle, Text, Handle, Text, c_int, u64, *mut *mut c_char, *mut usize) -> c_int;
}

/// Loads the library at the first call that finds it. The error is for people.
pub(super) fn librados() -> Result<&'static Librados, String> {
    static LOADED: OnceLock<Librados> = OnceLock::new();
    if let Some(loaded) = LOADED.get() {
        return Ok(loaded);
    }
    let loaded = load()
        .map_err(|_| format!("cannot load {LIBRARY} of Ceph 16 or later; install the package librados2"))?;
    Ok(LOADED.get_or_init(|| loaded))
}

/// A negative result is an errno.
pub(super) fn check(result: c_int) -> Outcome<()> {
    if result < 0 { Err(Errno::from_raw_os_error(-result)) } else { Ok(()) }
}

pub(super) fn c_string(text: &str) -> Outcome<CString> {
    CString::new(text).map_err(|_| Errno::INVAL)
}

impl Librados {
    /// Copies and frees a buffer that librados has allocated.
    ///
    /// # Safety
    /// `buffer` is null, or is such a buffer of at least `len` bytes that is not used again.
    pub(super) unsafe fn take_buffer(&self, buffer: *mut c_char, len: usize) -> Vec<u8> {
        // SAFETY: as the caller promises.
        unsafe {
            let bytes = copy(buffer, len);
            (self.buffer_free)(buffer);
            bytes
        }
    }
}

/// # Safety
/// `start` is null, or points to `len` bytes.
pub(super) unsafe fn copy(start: Text, len: usize) -> Vec<u8> {
    // SAFETY: as the caller promises.
    if start.is_null() {
        Vec::new()
    } else {
        unsafe { std::slice::from_raw_parts(start.cast(), len) }.to_vec()
    }
}
