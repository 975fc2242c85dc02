package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/manifest"
)

const teamIDs = "spiffe://" + trustDomain + "/ns/team-0/"

// scopes compares a remote operator in a cluster without scopes with one that is limited to one of 1,000. They take
// turns, so that a drift of the machine weighs on both.
func (b *bench) scopes(ctx context.Context, s *stage) error {
	socket, err := grpc.NewClient("unix:"+s.c.Members[0].Socket,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer socket.Close()
	var writes, applies [2][]float64 // without scopes, and with them
	for turn := range 6 {
		with := turn % 2
		if err := applyAll(ctx, socket, "platform", teams(1000*with)); err != nil {
			return fmt.Errorf("setting up the teams: %w", err)
		}
		w, took, err := s.operatorTurn(ctx, fmt.Sprint("operator-", turn))
		if err != nil {
			return err
		}
		writes[with], applies[with] = append(writes[with], w...), append(applies[with], took)
	}
	for _, c := range []struct {
		text    string
		samples [2][]float64
	}{{"a write: %.2f ms without, %.2f ms with", writes}, {"10,000 records: %.2f s, %.2f s", applies}} {
		without, with := spreadOf(c.samples[0]).p50, spreadOf(c.samples[1]).p50
		b.result("scopes").add(check{got: with / without, bar: 1.2}, c.text, without, with)
	}
	return nil
}

// teams returns n scopes with a role binding each, and the entry of an operator, which has the first if there is one.
func teams(n int) []any {
	operator := &identity.Entry{
		SPIFFEID: "spiffe://" + trustDomain + "/operator", AdminRole: identity.AdminOperator,
		Selectors: []identity.Selector{"k8s:cluster:" + kubeCluster, "k8s:ns:ops"},
	}
	records := []any{operator}
	for i := range n {
		name := fmt.Sprint("team-", i)
		operator.AdminScope = "team-0"
		records = append(records, &identity.Scope{
			Name: name, IDs: []identity.Pattern{identity.Pattern("spiffe://" + trustDomain + "/ns/" + name + "/*")},
			Selectors: []identity.Selector{identity.Selector("k8s:ns:" + name)}, Secrets: []string{name + "/"},
		}, &identity.RoleBinding{Name: name, Provider: "company", Group: name, Role: "operator", Scope: name})
	}
	return records
}

func applyAll(ctx context.Context, conn *grpc.ClientConn, owner string, values []any) error {
	records := make([]manifest.Record, len(values))
	for i, v := range values {
		records[i].Value = v
	}
	_, err := manifest.Apply(ctx, conn, records,
		&adminv1.ApplyOptions{Owner: owner, Prune: true, AllowEmpty: true, AllowMassDelete: true}, false)
	return err
}

// operatorTurn times single writes in milliseconds, and the creation of 10,000 records in seconds. It leaves none.
func (s *stage) operatorTurn(ctx context.Context, name string) (writes []float64, apply float64, _ error) {
	conn, err := s.dialOperator(ctx, filepath.Join(s.c.Dir, name))
	if err != nil {
		return nil, 0, err
	}
	defer conn.Close()
	for i := range 200 {
		begin := time.Now()
		if _, err := adminv1.NewAdminClient(conn).CreateEntry(ctx, &adminv1.Entry{
			SpiffeId: fmt.Sprint(teamIDs, "written-", i), ManagedBy: "git",
			Selectors: []string{"k8s:ns:team-0", fmt.Sprint("k8s:sa:written-", i)},
		}); err != nil {
			return nil, 0, fmt.Errorf("creating an entry: %w", err)
		}
		writes = append(writes, ms(time.Since(begin)))
	}
	var records []any
	for i := range 10_000 / 5 {
		web, db := fmt.Sprint("web-", i), fmt.Sprint("db-", i)
		for _, pair := range [][2]string{{web, db}, {db, web}} {
			id, peer := teamIDs+pair[0], identity.Pattern(teamIDs+pair[1])
			selectors := []identity.Selector{"k8s:ns:team-0", identity.Selector("k8s:sa:" + pair[0])}
			records = append(records, &identity.Entry{SPIFFEID: id, Selectors: selectors},
				&identity.Intention{From: peer, To: identity.Pattern(id), Action: identity.Allow})
		}
		records = append(records, &secret.Policy{
			Prefix: "team-0/" + db + "/", ID: identity.Pattern(teamIDs + db), Can: []secret.Capability{secret.Read},
		})
	}
	if err := applyAll(ctx, conn, "git", nil); err != nil {
		return nil, 0, fmt.Errorf("pruning the entries: %w", err)
	}
	begin := time.Now()
	if err := applyAll(ctx, conn, "git", records); err != nil {
		return nil, 0, fmt.Errorf("applying the records: %w", err)
	}
	apply = time.Since(begin).Seconds()
	return writes, apply, applyAll(ctx, conn, "git", nil)
}

func (s *stage) dialOperator(ctx context.Context, dir string) (*grpc.ClientConn, error) {
	member := s.c.Members[0]
	if _, err := member.Admin(ctx, s.c.Bin, "x509", "mint", "--id", "spiffe://"+trustDomain+"/operator",
		"--write", dir); err != nil {
		return nil, err
	}
	cert, err := tls.LoadX509KeyPair(filepath.Join(dir, "svid.pem"), filepath.Join(dir, "key.pem"))
	if err != nil {
		return nil, fmt.Errorf("reading the operator's SVID: %w", err)
	}
	dialer := &tls.Dialer{Config: &tls.Config{
		NextProtos: []string{api.ALPNAdmin}, Certificates: []tls.Certificate{cert},
		InsecureSkipVerify: true, // the member is this benchmark's own, on loopback
	}}
	return grpc.NewClient("passthrough:///"+member.Address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", addr)
		}))
}
