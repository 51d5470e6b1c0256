meta:
- desc: packages, a cluster with two pools for images and an erasure coded one, and the daemons
overrides:
  ceph:
    wait-for-scrub: false
    log-ignorelist:
    # New pools are not active yet.
    - \(PG_AVAILABILITY\)
    - \(PG_DEGRADED\)
    - \(POOL_APP_NOT_ENABLED\)
  lusd:
    pools: [rbd, ssd]
    data_pools: [ec]
    # Stays within the cluster's block of ports under qa/run.
    nvme_offset: 26
tasks:
- install:
    extra_system_packages:
      deb: [gcc, libc6-dev, libiscsi-dev, openssl]
      rpm: [gcc, libiscsi-devel, openssl]
- ceph:
- exec:
    client.0:
    - ceph osd erasure-code-profile set qa-k2m1 k=2 m=1 crush-failure-domain=osd
    - ceph osd pool create ec 8 8 erasure qa-k2m1
    - ceph osd pool set ec allow_ec_overwrites true
    - ceph osd pool application enable ec rbd
    # Lets `rbd` remove a snapshot that has clones.
    - ceph osd set-require-min-compat-client mimic
- lusd:
