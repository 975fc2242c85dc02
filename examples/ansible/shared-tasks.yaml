# Gives a member shared.yaml and the keys that it names. Nothing here overwrites a key, or restarts the member.
- name: Check that this release can share settings
  shell: countersign init --help | grep -e --shared-file
  changed_when: false
- name: Create the member's seal key
  shell: >-
    set -e; if [ ! -s kek ]; then (umask 077; head -c 32 /dev/urandom >kek); echo created; fi;
    chown countersign kek; sync kek .
  args: {chdir: /etc/countersign}
  register: kek
  changed_when: kek.stdout == 'created'
  when: "'file:/etc/countersign/kek' in shared"
- name: Copy the backup key
  copy: {src: backup.key, dest: /etc/countersign/backup.key, owner: countersign, mode: "0600", force: false}
  diff: false
  when: "'file:/etc/countersign/backup.key' in shared"
- name: Copy the shared settings
  copy: {src: shared.yaml, dest: /etc/countersign/shared.yaml, mode: "0644"}
# init replaces the package's own file only while nobody has edited it.
- name: Ask whether server.yaml is still the package's
  command: grep -qx 'trust_domain:.trial.test' /etc/countersign/server.yaml
  register: packaged
  changed_when: false
  failed_when: false
- name: Name the shared file in server.yaml
  lineinfile:
    path: /etc/countersign/server.yaml
    regexp: "^shared_file:"
    line: "shared_file: /etc/countersign/shared.yaml"
  when: packaged.rc == 1
