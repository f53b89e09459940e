//! Creates TUN devices. The kernel removes a device when its file closes, even after a crash.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use rustix::ioctl::{Opcode, Setter, ioctl};

/// `TUNSETIFF` of linux/if_tun.h.
const SET_INTERFACE: Opcode = 0x4004_54ca;
/// `IFF_TUN | IFF_NO_PI`: raw IP packets without a packet information header.
const FLAGS: u16 = 0x1001;
/// `O_NONBLOCK`.
const NON_BLOCKING: i32 = 0o4000;

/// `struct ifreq` of linux/if.h, as far as this call uses it.
#[derive(Debug)]
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    padding: [u8; 22],
}

/// Creates a TUN device in the current network namespace.
pub(crate) fn open(name: &str) -> io::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(NON_BLOCKING)
        .open("/dev/net/tun")?;

    let mut request = InterfaceRequest {
        name: [0; 16],
        flags: FLAGS,
        padding: [0; 22],
    };
    let Some(name_buffer) = request.name[..15].get_mut(..name.len()) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "a device name has at most 15 bytes",
        ));
    };
    name_buffer.copy_from_slice(name.as_bytes());

    // SAFETY: TUNSETIFF reads a `struct ifreq` (40 bytes), and `InterfaceRequest` has its size and
    // layout; it changes nothing but the state behind this file descriptor.
    unsafe {
        ioctl(
            &file,
            Setter::<SET_INTERFACE, InterfaceRequest>::new(request),
        )
    }?;
    Ok(file)
}
