apiVersion: v2
name: lus
description: iSCSI and NVMe/TCP gateways for a Ceph cluster of Rook
version: 0.10.0
appVersion: 0.10.0
keywords: [ceph, rook, iscsi, nvme]
