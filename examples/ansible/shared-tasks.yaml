# Gives a member shared.yaml. Nothing here overwrites a key, or restarts the member.
- name: Check that this release can share settings
  shell: countersign init --help | grep -e --shared-file
  changed_when: false
# "init --production" installs the keys of a new member. A new seal key is of no use beside a keyring, unless old_keys
# names the key that opens it.
- name: Create the member's seal key
  shell: >-
    set -e; if [ ! -s kek ]; then (umask 077; head -c 32 /dev/urandom >kek); echo created; fi;
    chown countersign kek; sync kek .
  args: {chdir: /etc/countersign}
  register: kek
  changed_when: kek.stdout == 'created'
  when:
    - not init_installs_keys
    - shared_seal.key | default('') == 'file:/etc/countersign/kek'
    - is_new or shared_seal.old_keys | default([]) | length > 0
- when: not init_installs_keys and has_key and shared_key.startswith('file:')
  block:
    - name: Upload the backup key
      copy: {src: backup.key, dest: /run/backup.key, mode: "0600"}
      diff: false
      changed_when: false
    - name: Install the backup key
      script: {cmd: "backup-key.py install /run/backup.key {{ key_path | quote }}", executable: python3}
      register: installed_key
      changed_when: "'installed' in installed_key.stdout"
  always:
    - name: Delete the uploaded key
      file: {path: /run/backup.key, state: absent}
      changed_when: false
- name: Copy the shared settings
  copy: {src: shared.yaml, dest: /etc/countersign/shared.yaml, mode: "0644"}
# init replaces the package's own file only while nobody has edited it.
- name: Ask whether server.yaml is still the package's
  command: grep -qx 'trust_domain:.trial.test' /etc/countersign/server.yaml
  register: packaged
  changed_when: false
  failed_when: false
# The check keeps server.yaml as it is if a setting would be in both files.
- name: Name the shared file in server.yaml
  lineinfile:
    path: /etc/countersign/server.yaml
    regexp: "^shared_file:"
    line: "shared_file: /etc/countersign/shared.yaml"
    validate: "{{ omit if is_new else 'countersign config check %s' }}"
  when: packaged.rc == 1
