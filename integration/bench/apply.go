package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/manifest"
)

// servicesFile returns a file with n records: of each five, two entries, two intentions and a secret policy.
func servicesFile(n int, port uint16) ([]byte, error) {
	var values []any
	for i := range n / 5 {
		ns := fmt.Sprint("ns-", i)
		web := fmt.Sprintf("spiffe://%s/%s/web", trustDomain, ns)
		db := fmt.Sprintf("spiffe://%s/%s/db", trustDomain, ns)
		for _, e := range [][2]string{{web, "web"}, {db, "db"}} {
			values = append(values, &identity.Entry{SPIFFEID: e[0], Selectors: []identity.Selector{
				"k8s:cluster:" + kubeCluster, identity.Selector("k8s:ns:" + ns), identity.Selector("k8s:sa:" + e[1]),
			}})
		}
		from, to := identity.Pattern(web), identity.Pattern(db)
		values = append(values,
			&identity.Intention{From: from, To: to, Action: identity.Allow, Ports: []uint16{port}},
			&identity.Intention{From: to, To: from, Action: identity.Allow},
			&secret.Policy{Prefix: ns + "/", ID: to, Can: []secret.Capability{secret.Read}})
	}
	var file bytes.Buffer
	err := manifest.Write(&file, values)
	return file.Bytes(), err
}

// apply times the whole command, from reading the file to the last audit record, through a member that does not lead.
func (b *bench) apply(ctx context.Context, s *stage) error {
	const records = 10_000
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	member, path := s.c.Members[(leader+1)%len(s.c.Members)], filepath.Join(s.c.Dir, "records.yaml")
	r := b.result("apply")
	for _, step := range []struct {
		text      string
		port      uint16
		unchanged int
	}{
		{"%.1f s to create all", 5432, 0},
		{"%.1f s and no write if none changed", 5432, records},
		{"%.1f s to change a fifth", 5433, records * 4 / 5},
	} {
		file, err := servicesFile(records, step.port)
		if err == nil {
			err = os.WriteFile(path, file, 0o600)
		}
		if err != nil {
			return err
		}
		begin := time.Now()
		out, err := member.Admin(ctx, s.c.Bin, "apply", "-f", path, "--owner", "git", "--prune", "-o", "json")
		took := time.Since(begin).Seconds()
		var got struct {
			Unchanged int
			Revision  json.Number
		}
		if err == nil {
			err = json.Unmarshal([]byte(out), &got)
		}
		if err != nil {
			return err
		}
		if got.Unchanged != step.unchanged || (got.Revision == "") != (step.unchanged == records) {
			return fmt.Errorf("%d records are unchanged, at revision %s: want %d", got.Unchanged, got.Revision,
				step.unchanged)
		}
		r.add(check{got: took, bar: 10}, step.text, took)
	}
	return nil
}
