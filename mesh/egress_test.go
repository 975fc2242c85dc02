package mesh

import "testing"

func TestOnlyPermissiveLiftsTheRestriction(t *testing.T) {
	for label, want := range map[string]bool{"permissive": false, "": true, "Permissive": true, "true": true} {
		if got := (NamespaceMode{Strict: true, PermissiveEgress: IsPermissiveEgress(label)}).Restricted(); got != want {
			t.Errorf("with the label %q, a strict namespace is restricted: %t, want %t", label, got, want)
		}
		if (NamespaceMode{PermissiveEgress: IsPermissiveEgress(label)}).Restricted() {
			t.Errorf("the label %q restricts a permissive namespace", label)
		}
	}
}
