package egress

import "testing"

func TestOnlyPermissiveLiftsTheRestriction(t *testing.T) {
	for label, want := range map[string]bool{"permissive": false, "": true, "Permissive": true, "true": true} {
		if got := (Mode{Strict: true, PermissiveEgress: IsPermissive(label)}).Restricted(); got != want {
			t.Errorf("with the label %q, a strict namespace is restricted: %t, want %t", label, got, want)
		}
		if (Mode{PermissiveEgress: IsPermissive(label)}).Restricted() {
			t.Errorf("the label %q restricts a permissive namespace", label)
		}
	}
}
