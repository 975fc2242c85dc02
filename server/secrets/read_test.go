package secrets

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/secrets/secret"
)

func TestCheckCommand(t *testing.T) {
	const web, db = "spiffe://example.org/web", "spiffe://example.org/db"
	one := []string{web}
	for what, c := range map[string]struct {
		ids  []string
		name string
		can  secret.Capability
		want string
	}{
		"reading is the default": {one, "shop/key", secret.Read, "shop/key --id " + web},
		"another capability":     {one, "shop/", secret.List, "shop/ --id " + web + " --can list"},
		"several IDs":            {[]string{web, db}, "key", secret.Read, "key --id " + web + " --id " + db},
		"as many IDs as fit": {
			slices.Repeat(one, maxNamed), "key", secret.Read, "key" + strings.Repeat(" --id "+web, maxNamed),
		},
		"too many IDs":       {slices.Repeat(one, maxNamed+1), "key", secret.Read, "key --id ID"},
		"no ID":              {nil, "key", secret.Read, "key --id ID"},
		"a name like a flag": {one, "-key", secret.Write, "--id " + web + " --can write -- -key"},
		"shell characters":   {[]string{"a b"}, "$key", secret.Read, "'$key' --id 'a b'"},
	} {
		got, want := checkCommand(c.ids, c.name, c.can), "countersign secret policy check "+c.want
		if got != want {
			t.Errorf("%s: got the command %q, want %q", what, got, want)
		}
	}
}
