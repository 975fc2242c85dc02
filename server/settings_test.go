package server

import (
	"slices"
	"testing"

	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

func TestExamineSettings(t *testing.T) {
	type settings = map[string]string
	syslog, disk := settings{"audit.syslog": "set"}, settings{"ca.upstream": "disk"}
	roots := settings{machineRootsSetting: "one"}
	logins := settings{"vault_api": "set", "vault_api.providers": "ci"}
	for name, c := range map[string]struct {
		a, b settings
		want []string
	}{
		"the same":             {syslog, syslog, nil},
		"all defaults":         {settings{}, settings{}, nil},
		"a new member":         {settings{}, syslog, []string{"warning member a"}},
		"an older version":     {syslog, nil, nil},
		"another upstream":     {disk, settings{"ca.upstream": "vault"}, []string{"warning member b"}},
		"a port on one member": {settings{"vault_api": "set"}, settings{}, []string{"notice member b"}},
		"other machine roots":  {roots, settings{machineRootsSetting: "two"}, []string{"warning member b"}},
		"other Vault logins":   {logins, settings{"vault_api": "set"}, []string{"warning member b"}},
		"logins, and no port":  {logins, settings{}, []string{"notice member b"}},
		"an issuer on one":     {settings{"jwt_issuer": "spire"}, settings{}, []string{"warning member b"}},
		"unknown roots":        {roots, settings{}, nil},
		"another lifetime":     {settings{"x509_ttl": "1h"}, settings{"x509_ttl": "12h"}, []string{"warning member b"}},
		"the same lifetime":    {settings{"jwt_ttl": "5m"}, settings{"jwt_ttl": "5m"}, nil},
		"of a later version":   {settings{"unknown": "set"}, settings{}, nil},
	} {
		x := &checks.Report{Infos: map[string]peers.MemberInfo{}}
		for id, own := range map[string]settings{"a": c.a, "b": c.b} { // as the members exchange them
			raw, err := peers.MemberInfo{Settings: own}.Marshal()
			if err != nil {
				t.Fatal(err)
			}
			if x.Infos[id], err = peers.ParseMemberInfo(raw); err != nil {
				t.Fatal(err)
			}
		}
		examineSettings(t.Context(), x)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Severity+" "+f.Where)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: found %q, want %q", name, got, c.want)
		}
	}
}
