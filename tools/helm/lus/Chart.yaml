apiVersion: v2
name: lus
description: iSCSI and NVMe/TCP gateways for a Ceph cluster of Rook
version: 1.0.0-rc.2
appVersion: 1.0.0-rc.2
keywords: [ceph, rook, iscsi, nvme]
