# Packs the tree that tools/package has staged. Nothing is compiled here.
# rpmbuild runs on Debian, which lacks the systemd and firewalld macros, so the scriptlets are written out.
# Installing enables and starts nothing. Upgrading restarts nothing: the administrator restarts the daemons one at a time.

%global debug_package %{nil}
%global _build_id_links none
# SHA-256 file digests and a gzip payload: every supported rpm reads them, also in FIPS mode.
%global _binary_filedigest_algorithm 8
%global _binary_payload w6.gzdio
# No stripping: the binaries keep their symbol tables for crash reports.
%global __os_install_post %{nil}
%global units %{_prefix}/lib/systemd/system

Name:           lus
Version:        %{lus_version}
Release:        1
Summary:        Admin command for iSCSI and NVMe/TCP gateways to Ceph
License:        Apache-2.0
Group:          System/Filesystems
Packager:       %{lus_packager}
# Ceph's packages have the epoch 2.
Requires:       librados2 >= 2:16.2
Requires:       librbd1 >= 2:16.2
Suggests:       ceph-common

%description
The command lus creates iSCSI targets, NVMe subsystems, hosts and logical
units, and shows their state. It works directly on the Ceph cluster, also when
no daemon runs.

%package -n lusd
Summary:        Gateway that serves Ceph RBD images over iSCSI and NVMe/TCP
# ceph-common has the user ceph, /run/ceph and /var/log/ceph.
Requires:       ceph-common >= 2:16.2
Requires:       librados2 >= 2:16.2
Requires:       librbd1 >= 2:16.2
# tcmalloc.
Requires:       gperftools-libs >= 2.7
Requires:       openssl-libs >= 1:3.0
# /bin/kill, for systemctl reload.
Requires:       util-linux
# ceph-base rotates the logs and posts crash reports. A rule of our own would duplicate its rule, which logrotate rejects.
Recommends:     ceph-base
Recommends:     lus

%description -n lusd
The daemon lusd serves RBD images over iSCSI and NVMe/TCP. Several daemons
share the disks, and each disk is reached through all of them.

%package -n ceph-mgr-lus
Summary:        LUS in the health of a Ceph cluster
BuildArch:      noarch
Requires:       ceph-mgr >= 2:16.2

%description -n ceph-mgr-lus
A module for the Ceph manager. It adds the problems of the LUS gateways to
the status and the health of the cluster.

%package host
Summary:        Settings for Linux hosts with disks of LUS
BuildArch:      noarch
Recommends:     device-mapper-multipath
Recommends:     iscsi-initiator-utils
Suggests:       ktls-utils
Suggests:       nvme-cli

%description host
A udev rule sets the timeout of the disks. A file for dm-multipath makes it
prefer the path of the daemon that owns a disk. A systemd unit connects
NVMe/TCP subsystems.

%prep

%build

%install
cp -a %{lus_tree}/. %{buildroot}
# Enterprise Linux does not restart services after an upgrade of their libraries.
rm -r %{buildroot}%{_sysconfdir}/needrestart
gzip -9n %{buildroot}%{_mandir}/man8/*.8
for name in lusd lus-host ceph-mgr-lus; do
    cp -a %{buildroot}%{_datadir}/licenses/lus %{buildroot}%{_datadir}/licenses/$name
done

%post
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%preun
if [ "$1" -eq 0 ]; then
    systemctl --no-reload --quiet disable ceph-lus-api.service ceph-lus-backup.timer 2>/dev/null || :
    if [ -d /run/systemd/system ]; then
        systemctl stop ceph-lus-api.service ceph-lus-backup.timer || :
    fi
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%post -n lusd
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%preun -n lusd
if [ "$1" -eq 0 ]; then
    systemctl --no-reload --quiet disable ceph-lus.target ceph-lus@.service 2>/dev/null || :
    if [ -d /run/systemd/system ]; then
        # Stopping only the target would not wait until the daemons have handed their disks over.
        systemctl stop ceph-lus.target 'ceph-lus@*' || :
    fi
fi

%postun -n lusd
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%preun -n ceph-mgr-lus
# The manager has compiled the module there.
rm -rf %{_datadir}/ceph/mgr/lus/__pycache__

%files
%license %{_datadir}/licenses/lus
%config(noreplace) %{_sysconfdir}/default/ceph-lus-api
%{_bindir}/lus
%{units}/ceph-lus-api.service
%{units}/ceph-lus-backup.service
%{units}/ceph-lus-backup.timer
%{_datadir}/bash-completion/completions/lus
%{_datadir}/fish/vendor_completions.d/lus.fish
%{_datadir}/zsh/site-functions/_lus
%{_datadir}/lus
%{_mandir}/man8/lus.8*
%{_mandir}/man8/lus-*.8*

%files -n lusd
%license %{_datadir}/licenses/lusd
%{_bindir}/lusd
%{_prefix}/libexec/lus
%{units}/ceph-lus.target
%{units}/ceph-lus@.service
%{_prefix}/lib/firewalld/services/ceph-lus.xml
%{_prefix}/lib/firewalld/services/ceph-lus-peer.xml
%{_mandir}/man8/lusd.8*

%files -n ceph-mgr-lus
%license %{_datadir}/licenses/ceph-mgr-lus
%{_datadir}/ceph/mgr/lus

%files host
%license %{_datadir}/licenses/lus-host
%doc %{_datadir}/doc/lus-host
%config(noreplace) %{_sysconfdir}/multipath/conf.d/lus.conf
%{_prefix}/lib/udev/rules.d/60-lus.rules
%{_prefix}/libexec/lus-host
%{units}/lus-nvme-connect.service
%{units}/tlshd.service.d

%changelog
* %{lus_date} %{lus_packager} - %{lus_version}-1
- See CHANGELOG.md.
