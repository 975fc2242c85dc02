package subject

import "testing"

func TestOfPlace(t *testing.T) {
	for where, want := range map[string]string{
		"member ca-1": "member/ca-1", "secret policy a/ b": "secret_policy/a/ b", "secret policy": "secret/policy",
		"namespace shop of kube cluster west": "kube_cluster/west", "transit keys": "cluster/", "cluster": "cluster/",
	} {
		if got := OfPlace(where); got.Kind+"/"+got.Key != want {
			t.Errorf("%s: got %v, want %s", where, got, want)
		}
	}
}
