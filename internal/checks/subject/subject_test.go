package subject

import (
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestOnlyAnOlderMembersPlaceIsParsed(t *testing.T) {
	for where, want := range map[string]string{
		"member ca-1": "member/ca-1", "secret policy a/ b": "secret_policy/a/ b", "secret policy": "secret/policy",
		"namespace shop of kube cluster west": "kube_cluster/west", "transit keys": "cluster/", "cluster": "cluster/",
	} {
		if got := OfReceived(&adminv1.Finding{Where: where}); got.Kind+"/"+got.Key != want {
			t.Errorf("%s: got %v, want %s", where, got, want)
		}
		if got := OfReceived(&adminv1.Finding{Where: where, Subject: New(Entry, "e")}); got.Key != "e" {
			t.Errorf("%s: got %v, want the stated subject", where, got)
		}
	}
}
