package world

import (
	"context"
	"crypto/x509"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
)

// Revoking is short for the request that creates a revocation.
type Revoking = adminv1.CreateRevocationRequest

// NewRevocationWorld has an audit log that can be searched.
func NewRevocationWorld(t *testing.T, edits ...func(*server.Config)) *ScopeWorld {
	l, err := audit.New(audit.Config{Member: "m1", Dir: filepath.Join(PrivateDir(t), "audit"), Reserve: 1 << 16})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	t.Cleanup(func() { cancel(); <-done })
	return NewScopeWorld(t, append(edits, func(c *server.Config) { c.Audit = l })...)
}

func (w *ScopeWorld) Revoke(conn *grpc.ClientConn, req *Revoking) error {
	return servertest.ErrOf(adminv1.NewRevocationsClient(conn).CreateRevocation(w.T.Context(), req))
}

func (w *ScopeWorld) Unrevoke(conn *grpc.ClientConn, name string) error {
	return servertest.ErrOf(adminv1.NewRevocationsClient(conn).DeleteRevocation(w.T.Context(),
		&adminv1.RevocationRequest{Name: name}))
}

func (w *ScopeWorld) MintSerial(path string) string {
	_, public := servertest.NewKey(w.T)
	res, err := adminv1.NewMintClient(w.Root).MintX509(w.T.Context(),
		&adminv1.MintX509Request{SpiffeId: SecretsTD + path, PublicKey: public})
	w.OK(res, err)
	return res.Serial
}

// SvidsThrough gets an X.509-SVID and a JWT-SVID for each identity of a process.
func (w *ScopeWorld) SvidsThrough(agent *grpc.ClientConn, uid int) (svids []revocation.SVID, _ error) {
	evidence := &workloadv1.Evidence{Selectors: []string{fmt.Sprint("unix:uid:", uid)}}
	tokens, err := workloadv1.NewWorkloadClient(agent).IssueJWT(w.T.Context(),
		&workloadv1.IssueJWTRequest{Evidence: evidence, Audience: []string{"a"}})
	if err != nil {
		return nil, err
	}
	for _, s := range tokens.Svids {
		parsed, err := jwtsvid.ParseInsecure(s.Token, []string{"a"})
		w.OK(nil, err)
		svids = append(svids, revocation.OfClaims(parsed.ID, parsed.Claims))
	}
	for _, s := range w.IssueOne(w.T, agent, evidence).Svids {
		leaf, err := x509.ParseCertificate(s.Leaf)
		w.OK(nil, err)
		id, err := x509svid.IDFromCert(leaf)
		w.OK(nil, err)
		svids = append(svids, revocation.OfCertificate(id, leaf))
	}
	return svids, nil
}

func (w *ScopeWorld) ProcessEntry(uid int, path string) {
	w.CreateEntry(w.T, &adminv1.Entry{
		Selectors: []string{"agent:kind:join_token", fmt.Sprint("unix:uid:", uid)}, SpiffeId: SecretsTD + path,
	})
}

// Blocking returns the request that blocks the ID with this path for a time.
func Blocking(path string, d time.Duration) *Revoking {
	return &Revoking{Id: SecretsTD + path, Block: durationpb.New(d)}
}
