package server

import (
	"slices"
	"testing"

	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

func TestExamineBackupKeys(t *testing.T) {
	inData, elsewhere := peers.MemberInfo{BackupKeyInData: new(true)}, peers.MemberInfo{BackupKeyInData: new(false)}
	for name, c := range map[string]struct {
		a, b peers.MemberInfo
		want []string
	}{
		"one lacks the other's key": {inData, elsewhere, []string{"member a"}},
		"both have a key":           {elsewhere, elsewhere, nil},
		"both have the default":     {inData, inData, nil},
		"an older version":          {inData, peers.MemberInfo{}, nil},
	} {
		x := &checkup.Report{Infos: map[string]peers.MemberInfo{"a": c.a, "b": c.b}}
		examineBackupKeys(x)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Where)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: found %q, want %q", name, got, c.want)
		}
	}
}
