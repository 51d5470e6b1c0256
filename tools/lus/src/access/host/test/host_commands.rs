//! The commands with which a host gives the scratch disk up.

use lus_map::Iqn;

use super::scratch::Disk;

/// An operating system with commands of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum System {
    Linux,
    Windows,
    Esxi,
}

impl System {
    /// Recognizes the default names of initiators.
    pub(super) fn of(host: &Iqn) -> Option<Self> {
        let authorities = [
            (".com.microsoft:", Self::Windows),
            (".com.vmware:", Self::Esxi),
            (".org.debian:", Self::Linux),
            (".com.redhat:", Self::Linux),
            (".com.ubuntu:", Self::Linux),
            (".de.suse:", Self::Linux),
        ];
        authorities.into_iter().find(|(name, _)| host.as_str().contains(name)).map(|(_, system)| system)
    }
}

/// Formats the commands for the host's system, or for all systems if it is unknown. An NVMe host needs none, because it
/// deletes the device of a removed namespace.
fn listing(disk: &Disk, commands: impl Fn(System) -> Vec<String>) -> String {
    let known = System::of(&disk.subject.host);
    let mut text = String::new();
    for (system, name) in [(System::Linux, "Linux"), (System::Windows, "Windows"), (System::Esxi, "ESXi")] {
        if !disk.subject.target.is_nqn() && known.is_none_or(|known| known == system) {
            text += &format!("     On {name}:\n       {}\n", commands(system).join("\n       "));
        }
    }
    text
}

/// Removes the multipath map and its paths. The map is found by its WWID, because it may have an alias. `prepare` runs first.
fn linux(wwn: &str, prepare: &str) -> Vec<String> {
    vec![
        format!("map=$(dmsetup info -c --noheadings -o name -u mpath-3{wwn})"),
        format!("[ -z \"$map\" ] || {{ {prepare}multipath -f \"$map\"; }}"),
        format!("for f in $(grep -ls {wwn} /sys/block/sd*/device/wwid); do echo 1 >${{f%wwid}}delete; done"),
    ]
}

/// The commands to run between the unmount and the disk's removal.
pub(super) fn detach(disk: &Disk) -> String {
    let wwn = &disk.wwn;
    listing(disk, |system| match system {
        System::Linux => linux(wwn, ""),
        System::Windows => {
            vec![format!("Get-Disk | Where-Object UniqueId -eq '{wwn}' | Set-Disk -IsOffline $true")]
        }
        System::Esxi => vec![format!("esxcli storage core device set --state=off -d naa.{wwn}")],
    })
}

/// The advice for a host that still has the device of the removed disk. It begins with a line break, or is empty.
pub(super) fn recovery(disk: &Disk) -> String {
    let commands = listing(disk, |system| match system {
        System::Linux => linux(&disk.wwn, "multipathd disablequeueing map \"$map\"; sleep 5; "),
        System::Windows => vec!["Update-HostStorageCache".to_owned()],
        System::Esxi => vec!["esxcli storage core adapter rescan --all".to_owned()],
    });
    if commands.is_empty() {
        return commands;
    }
    format!(
        "\nIf the host still has the device, scans of its disks can hang. Unmount and delete it:\n{}",
        commands.trim_end()
    )
}
