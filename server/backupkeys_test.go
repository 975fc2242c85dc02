package server

import (
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

func TestExamineBackupKeys(t *testing.T) {
	inData, elsewhere := peers.MemberInfo{BackupKeyInData: new(true)}, peers.MemberInfo{BackupKeyInData: new(false)}
	scheduled := peers.MemberInfo{BackupKeyInData: new(true), BackupEvery: 3600}
	for name, c := range map[string]struct {
		a, b peers.MemberInfo
		want []string
	}{
		"one lacks the other's key": {inData, elsewhere, []string{"member a"}},
		"both have a key":           {elsewhere, elsewhere, nil},
		"both have the default":     {inData, inData, nil},
		"a schedule without a key":  {scheduled, inData, []string{"member a"}},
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

func TestExamineUnsavedAuthorities(t *testing.T) {
	all := []identity.Authority{
		{Kind: identity.AuthorityX509, ID: "new", State: identity.AuthorityActive, Revision: 20},
		{Kind: identity.AuthorityX509, ID: "old", State: identity.AuthorityRetiring, Revision: 20},
		{Kind: identity.AuthorityJWT, ID: "same", State: identity.AuthorityActive, Revision: 2},
	}
	for saved, want := range map[uint64][]string{0: nil, 19: {"x509 authority new"}, 20: nil} {
		x := &checkup.Report{Infos: map[string]peers.MemberInfo{"a": {}, "b": {BackupRevision: saved}}}
		examineUnsavedAuthorities(x, all)
		var got []string
		for _, f := range x.Findings {
			got = append(got, f.Where)
		}
		if !slices.Equal(got, want) {
			t.Errorf("with a backup at revision %d: found %q, want %q", saved, got, want)
		}
	}
}
