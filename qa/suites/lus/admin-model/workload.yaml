meta:
- desc: four minutes of random administration
tasks:
- lus_admin_model:
    pools: [rbd, ssd]
    data_pools: [ec]
