package generate

import (
	"regexp"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
)

func TestPlaintextCallersAreOnlySuggested(t *testing.T) {
	wide := &identity.Intention{From: home + "/*", To: api, Action: identity.Allow}
	deny := &identity.Intention{From: web, To: api, Action: identity.Deny}
	get := &identity.Intention{From: web, To: api, Action: identity.Allow, HTTP: []identity.HTTPMatch{{Method: "GET"}}}
	for name, c := range map[string]struct {
		verified            flows
		current             intentions
		active, uncommented int
	}{
		"only plaintext":             {nil, intentions{wide}, 0, 1},
		"the wide intention is gone": {nil, nil, 0, 1},
		"beside another call":        {flows{{From: web, Port: 81}}, intentions{wide}, 1, 2},
		"also with mutual TLS":       {flows{{From: web, Port: 80}}, intentions{wide}, 1, 1},
		"denied":                     {nil, intentions{wide, deny}, 0, 0},
		"limited to some requests":   {nil, intentions{wide, get}, 0, 0},
	} {
		seen := observe(append(c.verified, identity.Flow{Peer: "shop/web", Port: 80}))
		seen.Needs = []callers.Need{
			{Caller: "shop/web\n  - from: x", From: web, To: api, Port: 80},
			{Caller: "shop/twin", From: web, To: api, Port: 80},
			{Caller: "shop/gone", To: api, Port: 80},
		}
		file := Run(seen, c.current).YAML("")
		edited := regexp.MustCompile(`(?m)^#(  - from:|    \w+:)`).ReplaceAllString(file, "$1")
		if active, all := len(parse(t, file)), len(parse(t, edited)); active != c.active || all != c.uncommented {
			t.Errorf("%s: %d intentions, and %d with the suggestions, want %d and %d:\n%s",
				name, active, all, c.active, c.uncommented, file)
		}
	}
}
