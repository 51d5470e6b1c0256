# The package manager runs as a command: the apt module needs Python bindings, which check mode cannot install on a fresh machine.
- name: Install the package files
  when: lus_package_dir | length > 0
  vars:
    __lus_names: "{{ ['lusd', 'lus'] if __lus_is_gateway else ['lus'] }}"
    __lus_patterns: "{{ __lus_names | map('regex_replace', '$', __lus_format.pattern) | list }}"
  block:
    - name: Find the package files
      ansible.builtin.set_fact:
        __lus_files: "{{ query('ansible.builtin.fileglob', *([lus_package_dir ~ '/'] | product(__lus_patterns) | map('join') | list)) }}"

    - name: Check the package files
      ansible.builtin.assert:
        that: __lus_files | length == __lus_names | length
        fail_msg: "{{ lus_package_dir }} must hold exactly one file each of {{ __lus_patterns | join(' and ') }}. Run tools/package, or set lus_package_dir."
        quiet: true

    - name: List the installed packages
      ansible.builtin.command:
        argv: "{{ __lus_format.list }}"
      register: __lus_installed
      changed_when: false
      check_mode: false

    # The version 1.0.0~rc.1 is 1.0.0-rc.1 in a file's name.
    - name: Compare the versions
      ansible.builtin.set_fact:
        __lus_missing: "{{ ['installed '] | product(__lus_files | map('basename')) | map('join') | difference(__lus_present) }}"
      vars:
        __lus_present: "{{ __lus_installed.stdout_lines | map('replace', '~', '-') | list }}"

    - name: Report the installation
      ansible.builtin.debug:
        msg: Would install {{ __lus_files | map('basename') | join(', ') }}
      changed_when: true
      when: ansible_check_mode and __lus_missing | length > 0

    - name: Copy and install the package files
      when: not ansible_check_mode and __lus_missing | length > 0
      block:
        - name: Create a directory for the package files
          ansible.builtin.tempfile:
            state: directory
            prefix: lus-packages.
          register: __lus_package_copy

        - name: Copy the package files
          ansible.builtin.copy:
            src: "{{ item }}"
            dest: "{{ __lus_package_copy.path }}/"
            mode: "0644"
          loop: "{{ __lus_files }}"
          diff: false

        - name: Update the package lists
          ansible.builtin.command: apt-get update
          changed_when: false
          when: lus_package_format == 'deb'

        # The package lus only suggests ceph-common, but this role runs the command ceph. Naming an installed
        # ceph-common would upgrade it, and with it the node's Ceph daemons.
        - name: Run the package manager
          ansible.builtin.command:
            argv: "{{ __lus_format.install + __lus_ceph_common + ['./'] | product(__lus_files | map('basename')) | map('join') | list }}"
            chdir: "{{ __lus_package_copy.path }}"
          environment:
            DEBIAN_FRONTEND: noninteractive
            # The package exempts lusd from Ubuntu's needrestart. This also spares the node's other services.
            NEEDRESTART_MODE: l
          vars:
            __lus_ceph_common: "{{ [] if __lus_installed.stdout_lines | select('match', 'installed ceph-common[-_][0-9]') | list else ['ceph-common'] }}"
          changed_when: true
      always:
        - name: Remove the package files
          ansible.builtin.file:
            path: "{{ __lus_package_copy.path }}"
            state: absent
          when: __lus_package_copy.path is defined
