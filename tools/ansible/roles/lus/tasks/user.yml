- name: Read the daemon's state
  ansible.builtin.command:
    argv: [systemctl, is-active, "{{ __lus_unit }}"]
  register: __lus_state
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that the daemon does not run on another node
  ansible.builtin.assert:
    that: __lus_state.stdout == 'active' or __lus_nodes | difference([ansible_facts.nodename, lus_options.lus_host_name | default('')]) | length == 0
    fail_msg: lus.{{ lus_daemon_id }} is up on {{ __lus_nodes | join }}. Stop and disable it there, or choose another lus_daemon_id.
    quiet: true
  vars:
    __lus_nodes: >-
      {{ __lus_daemons.stdout | from_json | selectattr('id', 'equalto', lus_daemon_id | string) | selectattr('state', 'equalto', 'up')
         | map(attribute='hostname') | list }}
  when: __lus_daemons.rc | default(__lus_enoent) == 0

- name: Create the user, or add missing caps
  ansible.builtin.command:
    argv: "{{ __lus_lus + ['daemon', 'auth', lus_daemon_id, '-o', '-', '-f', 'json'] + ['--pool='] | product(lus_pools) | map('join') | list }}"
  delegate_to: "{{ __lus_admin }}"
  register: __lus_auth
  changed_when: __lus_auth.rc == 0 and (__lus_auth.stdout | from_json).changed
  when: not ansible_check_mode

# A task that sees the key has no_log, which also hides its errors. The task after it shows the standard error, which has no key.
- name: Read the user
  ansible.builtin.command:
    argv: "{{ __lus_ceph + ['auth', 'get', __lus_user, '-f', 'json'] }}"
  delegate_to: "{{ __lus_admin }}"
  register: __lus_entity
  changed_when: false
  failed_when: false
  check_mode: false
  no_log: true
  when: __lus_commands.rc == 0

- name: Show why the user cannot be read
  ansible.builtin.fail:
    msg: "{{ __lus_entity.stderr }}"
  when: not ansible_check_mode and __lus_entity.rc != 0

- name: Report changes of the user
  ansible.builtin.debug:
    msg: Would create {{ __lus_user }}, or add caps to it
  changed_when: true
  vars:
    __lus_caps: "{{ ((__lus_entity.stdout | from_json)[0].caps.osd | default('')).replace('\"', '').split(',') | map('trim') | list }}"
    __lus_needed: "{{ ['profile rbd pool='] | product(lus_pools | map('replace', '/', ' namespace=')) | map('join') | list }}"
  when:
    - ansible_check_mode
    - __lus_entity.rc | default(__lus_enoent) != 0 or ('profile rbd' not in __lus_caps and __lus_needed | difference(__lus_caps) | length > 0)

- name: Install a ceph.conf, if the node has none
  ansible.builtin.copy:
    content: "{{ __lus_conf.stdout | default('') }}\n"
    dest: /etc/ceph/ceph.conf
    mode: "0644"
    force: false

- name: Create the daemon's directories
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: ceph
    group: ceph
    mode: "0750"
  loop:
    - /var/lib/ceph/lus
    - /var/lib/ceph/lus/ceph-{{ lus_daemon_id }}

- name: Install the keyring
  ansible.builtin.copy:
    content: "{{ __lus_keyring }}\n"
    dest: /var/lib/ceph/lus/ceph-{{ lus_daemon_id }}/keyring
    owner: ceph
    group: ceph
    mode: "0600"
  vars:
    __lus_key: "{{ (__lus_entity.stdout | from_json)[0].key if __lus_entity.rc | default(__lus_enoent) == 0 else '' }}"
    __lus_keyring: "{{ '[%s]\n\tkey = %s' % (__lus_user, __lus_key) }}"
  register: __lus_keyring_file
  diff: false
  no_log: true
