- name: Find the cluster
  hosts: members:machines
  gather_facts: false
  any_errors_fatal: true
  run_once: true
  tasks:
    - name: Check that this is a real run
      assert: {that: not ansible_check_mode, fail_msg: This playbook does not support --check.}
    # The loop asks every member even under --limit, because a member that is not asked may hold the CA.
    - name: Look for data on every member
      stat: {path: /var/lib/countersign/member.json}
      delegate_to: "{{ item }}"
      loop: "{{ groups.members }}"
      register: data
    - name: Choose the member that runs the admin commands
      vars: {found: "{{ data.results | selectattr('stat.exists') | map(attribute='item') | list }}"}
      set_fact:
        with_data: "{{ found }}"
        ca: "{{ (found + groups.members) | first }}"
    - name: Check that there is a cluster to rejoin
      assert:
        that: rejoin is undefined or with_data | length > 0
        fail_msg: No member has data. Restore a backup instead.
    # A rebuilt first member cannot know that the others have only failed to mount their disks.
    # A member has run if it has a token, or has settings but has spent the grant that init wrote with them.
    - name: Look for signs of an earlier cluster
      shell: >-
        test -e /etc/countersign/server.token ||
        { grep -qs ^advertise /etc/countersign/server.yaml && test ! -e /var/lib/countersign/first-start.json; }
      delegate_to: "{{ item }}"
      loop: "{{ groups.members }}"
      changed_when: false
      failed_when: false
      register: signs
      when: with_data | length == 0
    - name: Check that the playbook creates no second CA
      assert:
        that: with_data | length > 0 or signs.results | selectattr('rc', '==', 0) | list | length == 0
        fail_msg: >-
          No member has data, but one has run before. Check that the members' disks are mounted.
          If the data is lost, restore a backup. To start over, see docs/reference/members.md#start-over-with-a-new-ca.
    - name: Read the shared settings, if there are any
      vars: {file: "{{ playbook_dir }}/shared.yaml"}
      set_fact: {shared: "{{ lookup('file', file) if file is exists else '' }}"}
    # Without the file, a rebuilt member would return without its seal key, backups and collector.
    - name: Check that no member needs a shared.yaml that is missing here
      shell: "! grep -s ^shared_file /etc/countersign/server.yaml"
      delegate_to: "{{ item }}"
      loop: "{{ with_data }}"
      changed_when: false
      when: shared == ''
    - name: Find the backup key
      vars:
        settings: "{{ (shared | from_yaml) or {} }}"
        named: "{{ (settings.backup | default({}, true)).key | default('', true) }}"
      set_fact:
        shared_seal: "{{ settings.seal | default({}, true) }}"
        shared_key: "{{ named }}"
        key_is_file: "{{ named == '' or named.startswith('file:') }}"
        key_path: "{{ named[5:] if named.startswith('file:') else '/etc/countersign/backup.key' }}"
        has_key: "{{ (playbook_dir ~ '/backup.key') is exists }}"
    - name: Look for the members' backup keys
      stat: {path: "{{ key_path }}", get_checksum: false}
      delegate_to: "{{ item }}"
      loop: "{{ groups.members }}"
      register: backup_keys
    - name: Look for the cluster's own backup key
      stat: {path: /var/lib/countersign/backup-key.sealed, get_checksum: false}
      delegate_to: "{{ item }}"
      loop: "{{ with_data }}"
      register: sealed_keys
    - name: Decide whether members get the backup key from the cluster
      set_fact:
        key_in_cluster: "{{ shared_key == '' and sealed_keys.results | selectattr('stat.exists') | list | length > 0 }}"
    # Only a cluster that has run without a backup key gets new members without one.
    - name: Decide whether new members are for production
      vars: {found: "{{ backup_keys.results | selectattr('stat.exists') | map(attribute='item') | list }}"}
      set_fact:
        with_key: "{{ [] if key_in_cluster else found }}"
        production: "{{ has_key or key_in_cluster or shared_key != '' or found | length > 0 or with_data | length == 0 }}"
    - name: Check that no member needs a backup.key that is missing here
      assert:
        that: has_key or with_data | difference(with_key) | length == 0
        fail_msg: shared.yaml names a backup key that a member lacks. Put your copy of that key into backup.key.
      when: shared_key.startswith('file:')
    - when: has_key and key_is_file and not key_in_cluster
      block:
        - name: Upload the backup key
          copy: {src: backup.key, dest: /run/backup.key, mode: "0600"}
          diff: false
          changed_when: false
          delegate_to: "{{ item }}"
          loop: "{{ with_key or [ca] }}"
        - name: Check that the key is valid, and that no member has another
          script: {cmd: "backup-key.py compare /run/backup.key {{ key_path | quote }}", executable: python3}
          changed_when: false
          delegate_to: "{{ item }}"
          loop: "{{ with_key or [ca] }}"
      always:
        - name: Delete the uploaded keys
          file: {path: /run/backup.key, state: absent}
          changed_when: false
          delegate_to: "{{ item }}"
          loop: "{{ with_key or [ca] }}"

- name: Set up the members that have no data
  hosts: members
  gather_facts: false
  serial: 1
  vars:
    is_new: true
    init_installs_keys: "{{ production }}"
    # If the cluster has the key, init only compares this one with it.
    production_flags: >-
      {{ '--production' if production else '' }}
      {{ '--backup-key-file /run/backup.key' if has_key and key_is_file else '' }}
    # A member that has lost only its data keeps the name in its server.yaml.
    init_flags: >-
      {{ production_flags }} {{ '--shared-file /etc/countersign/shared.yaml' if shared else '' }}
      {{ '' if configured.rc == 0 else '--name ' ~ inventory_hostname }}
      --ensure --trust-domain {{ trust_domain }} --advertise {{ inventory_hostname }}
  tasks:
    - meta: end_host
      when: inventory_hostname in with_data
    - name: Check that there is a backup key
      assert:
        that: has_key or key_in_cluster or not key_is_file or not production
        fail_msg: >-
          A new member needs backup.key beside site.yaml. Put your copy of the cluster's key there.
          Only for a new cluster, create one as README.md shows.
    - &install
      block:
        - name: Copy the package
          copy: {src: "{{ package }}", dest: /var/cache/countersign.deb, mode: "0644"}
        # dpkg would also skip a package that an interrupted run has only unpacked.
        - name: Install the package
          shell: >-
            if dpkg -s countersign | grep -q '^Status:.* installed$'; then skip=--skip-same-version; fi;
            LC_ALL=C dpkg -i $skip --force-confold /var/cache/countersign.deb
          register: dpkg
          changed_when: "'Setting up' in dpkg.stdout"
          failed_when: dpkg.rc != 0 or 'still runs the old release' in dpkg.stderr
    - import_tasks: shared-tasks.yaml
      when: shared != ''
    - name: Ask whether the member has a configuration
      command: grep -q ^advertise /etc/countersign/server.yaml
      register: configured
      changed_when: false
      failed_when: false
    - block:
        - name: Upload the backup key
          copy: {src: backup.key, dest: /run/backup.key, mode: "0600"}
          diff: false
          when: has_key and key_is_file
        - name: Create the cluster
          command: countersign init first {{ init_flags }} --peers {{ groups.members | join(',') }} --start
          when: inventory_hostname == ca
        - when: inventory_hostname != ca
          vars:
            # A member that was set up by hand may be named after its host, so its address counts too.
            known: "{{ listed.stdout | from_json }}"
            old_names: >-
              {{ (known | selectattr('id', '==', inventory_hostname) | list +
                  known | selectattr('address', '==', inventory_hostname ~ ':8443') | list)
                 | map(attribute='id') | unique | list }}
          block:
            - name: List the members
              command: countersign cluster members -o json
              delegate_to: "{{ ca }}"
              register: listed
              until: listed.rc == 0
              changed_when: false
            - name: Check that this member is new, or named in rejoin
              assert:
                that: old_names | length == 0 or inventory_hostname in (rejoin | default('')).split(',')
                fail_msg: >-
                  {{ inventory_hostname }} is a member, but has no data. Check that its disk is mounted.
                  If the data is lost, add -e rejoin={{ inventory_hostname }}
            - name: Make a former first member join, and keep its settings
              shell: >-
                if grep -q ^advertise server.yaml && ! grep -q ^join_token_file server.yaml;
                then sed -i '/^advertise/a join_token_file: /etc/countersign/server.token' server.yaml; fi
              args: {chdir: /etc/countersign}
            - name: Create a member's token, which removes the member that has lost its data
              command: >-
                countersign token create --server --name {{ inventory_hostname }} --ttl {{ token_ttl }}
                {{ '--replace ' ~ inventory_hostname if old_names else '' }}
              delegate_to: "{{ ca }}"
              register: token
              no_log: true
            - name: Store the member's token
              command: {cmd: "countersign init join {{ init_flags }} --token-file -", stdin: "{{ token.stdout }}"}
              no_log: true
            - name: Join the cluster
              command: countersign init join {{ production_flags }} --ensure --start
      rescue: &explain
        - name: Show the error, which no_log hides together with the token
          fail: {msg: "{{ ansible_failed_result.stderr | default('') or ansible_failed_result.msg }}"}
      always:
        - name: Delete the uploaded key
          file: {path: /run/backup.key, state: absent}

- name: Upgrade and configure the members, one at a time
  hosts: members
  gather_facts: false
  serial: 1
  vars: {unit: countersign, is_new: false, init_installs_keys: false}
  tasks:
    # systemctl waits for the restart that an upgrade has begun.
    - &healthy
      block:
        - name: Wait for the member
          command: timeout 2m systemctl start countersign
          changed_when: false
        - name: Wait for a healthy cluster
          command: countersign cluster status --wait 2m
          changed_when: false
    - *install
    - *healthy
    - when: shared != ''
      block:
        - import_tasks: shared-tasks.yaml
        # The member creates its socket when it starts, so this also notices what an interrupted run has copied.
        - name: Restart the member if its settings have changed
          shell: >-
            set -e; newer=$(find shared.yaml server.yaml -newer "$(ls -t /run/countersign*/admin.sock | head -n 1)");
            if [ -n "$newer" ]; then countersign config check; timeout 2m systemctl restart countersign; fi
          args: {chdir: /etc/countersign}
          register: restart
          changed_when: restart.stdout != ''
        - *healthy
    - name: Ask whether the member has scheduled backups
      command: grep -qx '  dir. /var/lib/countersign-backup' /etc/countersign/server.yaml
      register: scheduled
      changed_when: false
      failed_when: false
    # init has enabled a new member's timers, unless the run was interrupted.
    - name: Enable the timers
      systemd: {name: "countersign-{{ item }}.timer", enabled: true, state: started}
      loop: [check, rehearse]
      when: shared != '' or scheduled.rc == 0
    - &current
      name: Check that the service runs the installed program
      shell: >-
        test /proc/$(systemctl show --value -p MainPID {{ unit }})/exe -ef /usr/bin/{{ unit }} ||
        { echo {{ unit }} still runs the old release. Check its configuration, and restart it. >&2; exit 1; }
      changed_when: false

- name: Give an existing cluster its backup key
  hosts: members
  gather_facts: false
  run_once: true
  tasks:
    - when: has_key and shared_key == '' and not key_in_cluster and with_data | length > 0
      delegate_to: "{{ ca }}"
      block:
        - name: Upload the backup key
          copy: {src: backup.key, dest: /run/backup.key, mode: "0600"}
          diff: false
          changed_when: false
        - name: Set the backup key
          command: countersign backup key set /run/backup.key
      always:
        - name: Delete the uploaded key
          file: {path: /run/backup.key, state: absent}
          changed_when: false

- name: Set up or upgrade the machines
  hosts: machines
  gather_facts: false
  vars:
    unit: countersign-agent
    proxy_env: FLAGS={{ proxy_flags.split() | join(' ') }}
    agents: "{{ (listed.stdout | from_json).agents | selectattr('name', '==', inventory_hostname) | list }}"
    name_flag: "{{ '--name ' ~ inventory_hostname if 'agent.name' in init_help.stdout else '' }}"
    banned: "{{ agents | map(attribute='banned') | unique | list }}"
  tasks:
    - run_once: true
      delegate_to: "{{ ca }}"
      block:
        - name: Apply the entries and intentions
          command: {cmd: countersign apply -f - --owner fleet --prune -o json, stdin: "{{ lookup('file', 'access.yaml') }}"}
          register: applied
          changed_when: (applied.stdout | from_json).changes | length > 0
        - &list_agents
          name: List the agents
          command: countersign agent list -o json
          register: listed
          changed_when: false
    # A new token would readmit a banned machine, and such a machine could claim that it has never joined.
    - when: banned == [true]
      block:
        - debug: {msg: "Skipping {{ inventory_hostname }}, because it is banned."}
        - meta: end_host
    - *install
    - name: Ask whether this release records a machine's name
      command: countersign init --help
      register: init_help
      changed_when: false
    - name: Ask whether the agent has joined
      command: countersign init agent --ensure {{ name_flag }} -o json
      args: {stdin: "\n"} # without a terminal, init asks no questions
      register: agent
      failed_when: agent.rc not in [0, 2] # with 2, it asks for a token
      changed_when: agent.rc == 0 and (agent.stdout | from_json).changed
    - when: agent.rc == 2 or not (agent.stdout | from_json).joined
      block:
        - name: Check that no agent of this name is banned
          assert: {that: true not in banned, fail_msg: An agent of this name is banned. Join the machine by hand.}
        - name: Create an agent's token
          command: >-
            countersign token create --agent --name {{ inventory_hostname }} --label {{ label }} --ttl {{ token_ttl }}
            {{ '--replace ' ~ inventory_hostname if agents else '' }}
          delegate_to: "{{ ca }}"
          register: token
          no_log: true
        - name: Store the agent's token
          command: {cmd: "countersign init agent --ensure {{ name_flag }} --token-file -", stdin: "{{ token.stdout }}"}
          no_log: true
      rescue: *explain
    - name: Start the agent
      command: countersign init agent --ensure --start -o json
      register: agent
      changed_when: agent.rc == 0 and (agent.stdout | from_json).changed
    - run_once: true
      delegate_to: "{{ ca }}"
      block: [*list_agents]
    # init cannot recognize a clone whose original had no recorded name.
    - name: Check that the machine has an agent of its own
      assert:
        that: agents | rejectattr('banned') | list | length > 0
        fail_msg: >-
          No agent is named {{ inventory_hostname }}, so this machine runs under another name or in another cluster.
          See "Start over" in docs/operate/agents.md.
    - *current
    - name: Write the proxy's flags
      copy: {content: "{{ proxy_env }}\n", dest: "/etc/countersign/proxy-{{ proxy_user }}.env", mode: "0644"}
    # The file does not tell, because a run may have been interrupted just after writing it.
    - name: Ask whether the proxy runs with these flags
      shell: >-
        grep -qzxF {{ proxy_env | quote }}
        /proc/$(systemctl show --value -p MainPID countersign-proxy@{{ proxy_user }})/environ
      register: same_flags
      changed_when: false
      failed_when: false
    - name: Start the proxy
      systemd:
        name: countersign-proxy@{{ proxy_user }}
        enabled: true
        state: "{{ 'started' if same_flags.rc == 0 else 'restarted' }}"
