package secrets

import (
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest"
)

func TestCheckIgnoresForeignIDs(t *testing.T) {
	const partner = home + ".uk"
	f := &fixedState{State: servertest.NewMember(t).State, policies: []secret.Policy{
		allowRead("key", partner+"/*"), denyRead("key", partner+"/job"), allowRead("key", home+"/web"),
	}}
	for _, c := range []struct {
		ids     []string
		allowed bool
		reason  string
	}{
		{[]string{partner + "/web"}, false, "outside trust domain example.org"},
		{[]string{partner + "/web", home + "/job"}, false, "no policy allows"},
		{[]string{partner + "/job", home + "/web"}, true, home + "/web allows"},
		{[]string{home + "/web"}, true, home + "/web allows"},
	} {
		got, err := f.service().CheckSecretAccess(t.Context(),
			&adminv1.CheckSecretAccessRequest{Name: "key", Ids: c.ids})
		if err != nil || got.Allowed != c.allowed || !strings.Contains(got.Reason, c.reason) {
			t.Errorf("%v: got %v (error %v), want allowed=%t with %q", c.ids, got, err, c.allowed, c.reason)
		}
	}
}
