# Sets up the pair of docs/provider.md. Run it again to change the settings or the policy, to upgrade the package, or
# to replace either machine:
#
#     ansible-playbook -i inventory.yml pair.yml
- name: Set up a pair of sipherd nodes
  hosts: sipherd
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Install the other packages
      ansible.builtin.apt:
        name: [keepalived, rtpengine-daemon, logrotate]
        install_recommends: false  # they would open rpcbind on all addresses

    - name: Copy the package
      ansible.builtin.copy: { src: "{{ sipherd_package }}", dest: /var/cache/sipherd.deb, mode: "0644" }

    - name: Install or upgrade sipherd
      ansible.builtin.apt: { deb: /var/cache/sipherd.deb }
      throttle: 1

    - name: Find the machines that are nodes already
      ansible.builtin.stat: { path: /etc/sipherd/node.id }
      register: node_id

    # A new machine must get the keys from the remaining node, whichever that is.
    - name: Choose the node that gets the files first
      ansible.builtin.set_fact:
        source: >-
          {{ groups.sipherd | map('extract', hostvars) | selectattr('node_id.stat.exists')
             | map(attribute='inventory_hostname') | first | default(groups.sipherd[0]) }}

    - name: Configure that node
      when: inventory_hostname == source
      block:
        - name: Copy the policy
          when: sipherd_policy is defined
          ansible.builtin.copy:
            src: "{{ sipherd_policy }}"
            dest: /etc/sipherd/routing.py
            group: sipherd
            mode: "0640"
            backup: true
          register: policy

        - name: Write the settings
          ansible.builtin.template:
            src: sipherd.toml.j2
            dest: /etc/sipherd/sipherd.toml
            group: sipherd
            mode: "0640"
            validate: "{{ 'sipherd check -c %s' if node_id.stat.exists else omit }}"
          diff: false # the file has passwords

        - name: Create the keys of a new pair
          ansible.builtin.shell: { cmd: sipherd setup keys && sipherd cluster init, creates: /etc/sipherd/node.id }

        # Not by `validate`, because the policy needs the settings and its modules.
        - name: Check the policy
          ansible.builtin.command: sipherd check
          changed_when: false
      rescue:
        - name: Restore the policy, so that the node can still start
          when: policy.backup_file is defined
          ansible.builtin.command: cp {{ policy.backup_file }} /etc/sipherd/routing.py

        - name: Record the error
          ansible.builtin.set_fact: { has_invalid_files: true }
      always:
        - name: Remove the copy of the former policy
          when: policy.backup_file is defined
          ansible.builtin.file: { path: "{{ policy.backup_file }}", state: absent }

    # A failure in the rescue section would stop only that node.
    - name: Stop on both nodes after an error
      when: hostvars[source].has_invalid_files is defined
      ansible.builtin.fail: { msg: "The files have an error, and were not applied" }

    - name: Join the pair
      when: inventory_hostname != source and not node_id.stat.exists
      ansible.builtin.shell:
        cmd: set -o pipefail; ssh -o BatchMode=yes {{ source }} sipherd cluster export | sipherd cluster join
        executable: /bin/bash
        creates: /etc/sipherd/node.id

    - name: Set up the relay, the backups and the services
      ansible.builtin.command: sipherd setup --json
      register: setup
      changed_when: (setup.stdout | from_json).changed

    # Not a handler: after a failure, the next run would find the files unchanged, and never apply them.
    - name: Apply the files to both nodes
      when: inventory_hostname == source
      ansible.builtin.command: sipherd cluster apply --restart --json
      register: apply
      changed_when: (apply.stdout | from_json).changed

    - name: Wait until a failover would succeed
      ansible.builtin.command: sipherd cluster status
      register: status
      until: status.rc == 0
      retries: 30
      delay: 2
      changed_when: false

    - name: Place a test call
      when: inventory_hostname == source
      ansible.builtin.command: sipherd test-call
      changed_when: false
