package server

import (
	"testing"

	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

func TestExamineSealKeyPlaces(t *testing.T) {
	inData, elsewhere := peers.MemberInfo{SealKeyInData: new(true)}, peers.MemberInfo{SealKeyInData: new(false)}
	for name, c := range map[string]struct {
		a, b peers.MemberInfo
		want string
	}{
		"a rebuilt member":             {elsewhere, inData, "warning member b"},
		"both have moved the key":      {elsewhere, elsewhere, ""},
		"both have the default":        {inData, inData, ""},
		"the default and an older one": {inData, peers.MemberInfo{}, ""},
		"a moved key and an older one": {elsewhere, peers.MemberInfo{}, ""},
	} {
		x := &checks.Report{Infos: map[string]peers.MemberInfo{"a": c.a, "b": c.b}}
		examineSealKeyPlaces(x)

		got := ""
		for _, f := range x.Findings {
			got += f.Severity + " " + f.Where
		}
		if got != c.want {
			t.Errorf("%s: found %q, want %q", name, got, c.want)
		}
	}
}
