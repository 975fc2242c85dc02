package kubejoin

import "testing"

func TestCompleteJoins(t *testing.T) {
	const membersIn = " --members-in MEMBERS_KUBECTL_CONTEXT"
	w := newWorld(t)
	for _, tc := range []struct{ members, account, args, want string }{
		{"", "countersign/sa", "edge", "edge"},
		{"", "agents/sa", "edge", "edge --namespace agents"},
		{"", "a;b/sa", "edge", "edge --namespace 'a;b'"},
		{"countersign", "countersign/sa", "edge", "edge" + membersIn},
		{"countersign", "", "edge --replace", "edge" + membersIn + " --replace"},
		{"ca", "", "edge --token-ttl 24h", "edge" + membersIn + " --members-namespace ca --token-ttl 24h"},
		{"", "agents/sa", "edge-2", "edge-2"},
	} {
		w.cfg.MembersNamespace, w.k.Credential.Account = tc.members, tc.account
		got, want := "run: `countersign kube join "+tc.args+"`", "run: `countersign kube join "+tc.want+"`"
		for range 2 { // a rotation's advice is completed again by check
			got = w.CompleteJoins(got)
			if got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	}
}
