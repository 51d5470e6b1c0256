- name: Report the spec
  ansible.builtin.debug:
    msg: Would apply {{ lus_spec }}. The differences are known only after lus init.
  changed_when: true
  run_once: true
  when: ansible_check_mode and __lus_daemons.rc | default(__lus_enoent) != 0

# The files are on the admin node only while lus apply runs, so copying them is not a change.
- name: Apply the spec from the admin node
  delegate_to: "{{ __lus_admin }}"
  run_once: true
  when: not ansible_check_mode or __lus_daemons.rc | default(__lus_enoent) == 0
  block:
    - name: Create a private directory for the spec
      ansible.builtin.tempfile:
        state: directory
        prefix: lus-spec.
      register: __lus_spec_copy
      changed_when: false
      check_mode: false

    - name: Copy the spec and its secret files
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: "{{ __lus_spec_copy.path }}/{{ item | basename }}"
        mode: "0600"
      loop: "{{ [lus_spec] + lus_secret_files }}"
      changed_when: false
      check_mode: false
      # The task shows only file names. The diff would show the secrets.
      diff: false

    - name: Run lus apply
      ansible.builtin.command:
        argv: "{{ __lus_lus + ['apply', '-i', './' ~ lus_spec | basename, '-f', 'json'] + __lus_flags + __lus_confirm }}"
        chdir: "{{ __lus_spec_copy.path }}"
      vars:
        __lus_flags: "{{ (['--prune'] if lus_prune | bool else []) + (['--dry-run'] if ansible_check_mode else []) }}"
        __lus_risks: "{{ lus_confirm_risks if lus_confirm_risks is string else lus_confirm_risks | join(',') }}"
        __lus_confirm: "{{ ['--yes-i-really-mean-it'] if lus_confirm | bool else (['--confirm', __lus_risks] if __lus_risks else []) }}"
      register: __lus_applied
      changed_when: __lus_applied.rc == 0 and (__lus_applied.stdout | from_json).changed
      check_mode: false

    - name: Show the changes
      ansible.builtin.debug:
        msg: "{{ (__lus_applied.stdout | from_json).changes }}"
      when: __lus_applied is changed
  always:
    - name: Remove the spec and its secret files
      ansible.builtin.file:
        path: "{{ __lus_spec_copy.path }}"
        state: absent
      changed_when: false
      check_mode: false
      when: __lus_spec_copy.path is defined
