# The machines and values for pair.yml. Keep the passwords in Ansible Vault.
sipherd:
  hosts: # by their permanent addresses
    192.0.2.10:
    192.0.2.11:
  vars:
    ansible_user: root
    sipherd_package: "{{ lookup('fileglob', playbook_dir + '/../../dist/sipherd_*.deb') }}"
    # sipherd_policy: "{{ playbook_dir }}/routing.py" # only if you replace steps of the service
    sipherd_virtual_ip: 192.0.2.100
    sipherd_carrier_password: secret
