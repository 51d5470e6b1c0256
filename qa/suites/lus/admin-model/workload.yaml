meta:
- desc: four minutes of random administration, with fresh seeds
tasks:
- lus_admin_model:
    pools: [rbd, ssd]
    data_pools: [ec]
