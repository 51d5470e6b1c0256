apiVersion: v2
name: lus
description: iSCSI and NVMe/TCP gateways for a Ceph cluster of Rook
version: 0.8.0
appVersion: 0.8.0
keywords: [ceph, rook, iscsi, nvme]
