# doc/ansible.md describes these variables.
lus_package_dir: "{{ role_path }}/../../../../target/package"
lus_package_format: "{{ 'deb' if ansible_facts.os_family == 'Debian' else 'rpm' }}"
lus_daemon_id: "{{ ansible_facts.hostname }}"
lus_pools: []
lus_options: {}
lus_spec: ""
lus_secret_files: []
lus_prune: false
lus_confirm: false
lus_confirm_risks: []
