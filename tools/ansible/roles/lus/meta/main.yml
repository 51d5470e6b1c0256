galaxy_info:
  author: The authors of LUS
  description: Sets up LUS, the iSCSI and NVMe/TCP gateway of a Ceph cluster
  license: Apache-2.0
  min_ansible_version: "2.14"
dependencies: []
