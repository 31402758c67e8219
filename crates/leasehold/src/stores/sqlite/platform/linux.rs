//! Boots, file systems and mounts on Linux.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::types::{Reach, parse_boot_id};
use crate::types::{Error, ErrorKind, Result, ULIMIT_ADVICE};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const TIME_OFFSETS: &str = "/proc/self/timens_offsets";

/// By `statfs` magic number.
const NETWORK_FILE_SYSTEMS: &[(u32, &str)] = &[
    (0x6969, "nfs"),
    (0x517b, "smb"),
    (0xff53_4d42, "cifs"),
    (0xfe53_4d42, "smb2"),
    (0x0102_1997, "9p"),
    (0x6573_5546, "fuse or virtiofs"),
    (0x00c3_6400, "ceph"),
    (0x5346_414f, "afs"),
    (0x6b41_4653, "kafs"),
    (0x7375_7245, "coda"),
    (0x564c, "ncp"),
    (0x0bd0_0bd0, "lustre"),
    (0x0116_1970, "gfs2"),
    (0x7461_636f, "ocfs2"),
    (0x4750_4653, "gpfs"),
    (0x1983_0326, "beegfs"),
    (0x2003_0528, "orangefs"),
    (0xaad7_aaea, "panfs"),
    (0x786f_4256, "vboxsf"),
    (0xbacb_acbc, "vmhgfs"),
    (0x7c7c_6673, "prl_fs"),
];

/// The root file system of a container.
const OVERLAY: u32 = 0x794c_7630;

/// Display names, by `statfs` magic number.
const LOCAL_FILE_SYSTEMS: &[(u32, &str)] = &[
    (0xef53, "ext4"),
    (0x5846_5342, "xfs"),
    (0x9123_683e, "btrfs"),
    (0x0102_1994, "tmpfs"),
    (OVERLAY, "overlayfs"),
    (0x2fc1_2fc1, "zfs"),
    (0xf2f5_2010, "f2fs"),
    (0xca45_1a4e, "bcachefs"),
    (0x8584_58f6, "ramfs"),
    (0x4d44, "vfat"),
    (0x2011_bab0, "exfat"),
];

fn named(table: &[(u32, &'static str)], magic: u32) -> Option<&'static str> {
    table.iter().find(|(number, _)| *number == magic).map(|(_, name)| *name)
}

fn network_file_system(magic: u32) -> Option<&'static str> {
    named(NETWORK_FILE_SYSTEMS, magic)
}

fn file_system_name(magic: u32) -> String {
    network_file_system(magic)
        .or_else(|| named(LOCAL_FILE_SYSTEMS, magic))
        .map_or_else(|| format!("number {magic:#x}"), ToOwned::to_owned)
}

fn file_system_magic(path: &Path) -> io::Result<u32> {
    let found = rustix::fs::statfs(path)?;
    // Width and signedness depend on the architecture; the number is in the low 32 bits.
    Ok(u32::try_from(i128::from(found.f_type) & 0xffff_ffff).unwrap_or_default())
}

fn reach(magic: u32) -> Reach {
    match network_file_system(magic) {
        Some(_) => Reach::Network,
        None if magic == OVERLAY => Reach::Container,
        None => Reach::Machine,
    }
}

/// The name and reach of the file system that contains `path`.
pub(crate) fn file_system(path: &Path) -> io::Result<(String, Reach)> {
    file_system_magic(path).map(|magic| (file_system_name(magic), reach(magic)))
}

pub(crate) fn is_mount_point(path: &Path) -> bool {
    // A system without this list has no mounts of single files.
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    mount_points(&mounts).any(|point| point == path.as_os_str().as_bytes())
}

/// The fifth field of each line, with octal escapes such as `\040` decoded.
fn mount_points(mounts: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    mounts.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut rest = line.split(|byte| *byte == b' ').nth(4)?;
        let mut point = Vec::with_capacity(rest.len());
        while let [first, tail @ ..] = rest {
            let escaped = tail
                .get(..3)
                .filter(|_| *first == b'\\')
                .and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
            point.push(escaped.unwrap_or(*first));
            rest = if escaped.is_some() { &tail[3..] } else { tail };
        }
        Some(point)
    })
}

pub(crate) fn boot_id() -> Result<[u8; 16]> {
    let unreadable = || {
        Error::new(ErrorKind::Unsupported, format!("the id of this boot cannot be read from {BOOT_ID}"))
            .advise("the embedded store needs Linux with /proc mounted")
    };
    let text = fs::read_to_string(BOOT_ID).map_err(|e| match rustix::io::Errno::from_io_error(&e) {
        Some(rustix::io::Errno::MFILE) => unreadable().caused_by(e).advise(ULIMIT_ADVICE),
        _ => unreadable().caused_by(e),
    })?;
    parse_boot_id(&text).ok_or_else(unreadable)
}

/// Microseconds that a container's time namespace adds to the clock.
pub(crate) fn clock_offset() -> i64 {
    // Kernels without time namespaces have neither this file nor an offset.
    fs::read_to_string(TIME_OFFSETS).map_or(0, |text| parse_boot_offset(&text))
}

/// The line `boottime <seconds> <nanoseconds>`, in microseconds.
fn parse_boot_offset(text: &str) -> i64 {
    text.lines()
        .map(str::split_whitespace)
        .find_map(|mut words| {
            (words.next() == Some("boottime")).then_some(())?;
            let seconds: i64 = words.next()?.parse().ok()?;
            let nanoseconds: i64 = words.next()?.parse().ok()?;
            Some(seconds.saturating_mul(1_000_000).saturating_add(nanoseconds / 1000))
        })
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_id_is_read() {
        let id = parse_boot_id("00112233-4455-6677-8899-aabbccddeeff\n").unwrap();
        assert_eq!((id[0], id[15]), (0x00, 0xff));
        for bad in ["", "0011", "g0112233-4455-6677-8899-aabbccddeeff"] {
            assert_eq!(parse_boot_id(bad), None);
        }
    }

    #[test]
    fn the_offset_of_a_time_namespace_is_read() {
        assert_eq!(
            parse_boot_offset("monotonic           0         0\nboottime            0         0\n"),
            0
        );
        assert_eq!(parse_boot_offset("monotonic 7 0\nboottime  86400 5000\n"), 86_400_000_005);
        assert_eq!(parse_boot_offset("boottime -3 250000000\n"), -2_750_000);
        assert_eq!(parse_boot_offset("nonsense"), 0);
        let mut random = fastrand::Rng::with_seed(0xb007_5eed);
        let words = [
            "boottime",
            "monotonic",
            " ",
            "\n",
            "-",
            "9223372036854775807",
            "-9223372036854775808",
            "7",
            "\u{e9}",
        ];
        for _ in 0..20_000 {
            let text: String = (0..random.usize(..9)).map(|_| words[random.usize(..words.len())]).collect();
            let _ = (parse_boot_offset(&text), parse_boot_id(&text));
        }
    }

    #[test]
    fn random_mount_points_round_trip_and_garbage_does_not_panic() {
        let mut random = fastrand::Rng::with_seed(0xf11e_5eed);
        let bytes = b" \\\t\n/0123a\xff";
        for _ in 0..5_000 {
            let point: Vec<u8> =
                (0..random.usize(1..20)).map(|_| bytes[random.usize(..bytes.len())]).collect();
            let mut line = b"36 35 98:0 /root ".to_vec();
            for byte in &point {
                match byte {
                    b' ' | b'\t' | b'\n' | b'\\' => line.extend(format!("\\{byte:03o}").bytes()),
                    _ => line.push(*byte),
                }
            }
            line.extend(b" rw,noatime master:1 - ext4 /dev/root rw\n");
            assert_eq!(mount_points(&line).collect::<Vec<_>>(), [point]);
            for _ in 0..4 {
                let at = random.usize(..line.len());
                line[at] = random.u8(..);
            }
            let _ = mount_points(&line).count();
        }
    }

    #[test]
    fn network_file_systems_are_recognised() {
        for (magic, name) in [
            (0x6969, "nfs"),
            (0x517b, "smb"),
            (0xff53_4d42, "cifs"),
            (0xfe53_4d42, "smb2"),
            (0x0102_1997, "9p"),
            (0x6573_5546, "fuse or virtiofs"),
            (0x00c3_6400, "ceph"),
            (0x5346_414f, "afs"),
            (0x0bd0_0bd0, "lustre"),
            (0x0116_1970, "gfs2"),
            (0x7461_636f, "ocfs2"),
        ] {
            assert_eq!(network_file_system(magic), Some(name));
        }
        for (magic, name) in LOCAL_FILE_SYSTEMS {
            assert_eq!(network_file_system(*magic), None, "{name}");
            assert_eq!(file_system_name(*magic), *name);
        }
        assert_eq!(file_system_name(0x1234_5678), "number 0x12345678");
    }

    #[test]
    fn mount_points_are_read() {
        let mounts = b"36 35 98:0 /mnt1 /mnt\\0402\\134 rw - ext3 /dev/root rw\n37 35 0:1 / /x rw\nshort\n";
        assert_eq!(mount_points(mounts).collect::<Vec<_>>(), [b"/mnt 2\\".to_vec(), b"/x".to_vec()]);
    }

    #[test]
    fn magic_number_is_read_from_the_system() {
        assert_eq!(file_system_magic(Path::new("/proc")).unwrap(), 0x9fa0);
    }

    #[test]
    fn overlay_file_system_is_private_to_its_container() {
        assert_eq!(
            [0x794c_7630, 0xef53, 0x6969].map(reach),
            [Reach::Container, Reach::Machine, Reach::Network]
        );
    }
}
