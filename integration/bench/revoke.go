package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/agent"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
)

const revokeFleetKey, revokeDecideKey = "revoke-fleet", "revoke-decide"

// revokeFleet revokes one workload's SVID after the other, at each member in turn.
func (b *bench) revokeFleet(ctx context.Context, s *stage) error {
	defer debug.SetGCPercent(debug.SetGCPercent(400)) // as in fleet
	f, err := newFleet(ctx, s, b.n(fleetAgents, 100), 1)
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	if err := f.start(ctx, &wg); err != nil {
		return err
	}
	var admins []adminv1.RevocationsClient
	for _, m := range s.c.Members {
		conn, err := grpc.NewClient("unix:"+m.Socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return err
		}
		defer conn.Close()
		admins = append(admins, adminv1.NewRevocationsClient(conn))
	}
	var inForce, replaced []float64
	for n := range b.n(30, 6) {
		pause(ctx, time.Second) // for the acknowledgements of the one before
		each, fresh, err := f.revoke(ctx, admins[n%len(admins)], n)
		if err != nil {
			return err
		}
		inForce, replaced = append(inForce, each...), append(replaced, fresh)
	}
	all, fresh, r := spreadOf(inForce), spreadOf(replaced), b.result(revokeFleetKey)
	b.sample("RevokeFleet", len(inForce), all.p50, "p50-ms", all.p99, "p99-ms", fresh.max, "replaced-ms")
	r.add(check{}, "p50 %.0f ms", all.p50)
	r.add(check{got: all.p99, bar: 1000}, "p99 %.0f ms", all.p99)
	r.add(check{}, "the workload has a new SVID within %.0f ms", fresh.max)
	r.note("%d revocations at %d agents, which share the members' cores; the slowest took %.0f ms", len(replaced),
		len(f.agents), all.max)
	if lost := f.lost.Load(); lost > 0 {
		return fmt.Errorf("%d workloads lost their stream: %v", lost, *f.why.Load())
	}
	return nil
}

// revoke returns the milliseconds until each agent refuses the SVID of workload n, and until that has a new one.
func (f *fleet) revoke(ctx context.Context, admin adminv1.RevocationsClient,
	n int) (each []float64, fresh float64, _ error) {
	old := f.held[n].Load()
	leaf, err := x509.ParseCertificate(old.SVIDs[0].Chain[0])
	if err != nil {
		return nil, 0, err
	}
	stolen := revocation.OfCertificate(old.SVIDs[0].ID, leaf)
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	at := make([]time.Time, len(f.agents))
	var waiting sync.WaitGroup
	for i := range f.agents {
		waiting.Add(1)
		g.Go(func() (err error) {
			waiting.Done()
			at[i], err = awaitRevoked(ctx, f.agents[i].Load(), &stolen)
			return err
		})
	}
	waiting.Wait()
	begin := time.Now()
	g.Go(func() error {
		for f.held[n].Load() == old && ctx.Err() == nil {
			pause(ctx, time.Millisecond)
		}
		fresh = ms(time.Since(begin))
		return ctx.Err()
	})
	g.Go(func() error {
		_, err := admin.CreateRevocation(ctx,
			&adminv1.CreateRevocationRequest{Serial: stolen.Serial.String(), Reason: "bench"})
		return err
	})
	if err := g.Wait(); err != nil {
		return nil, 0, fmt.Errorf("revoking: %w", err)
	}
	for _, t := range at {
		each = append(each, ms(t.Sub(begin)))
	}
	return each, fresh, nil
}

// awaitRevoked waits as a proxy's stream does.
func awaitRevoked(ctx context.Context, a *agent.Agent, svid *revocation.SVID) (time.Time, error) {
	for {
		held, changed := a.Relay().Revocations()
		if held != nil && held.Set.Covers(svid, time.Now()) != nil {
			return time.Now(), nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return time.Time{}, fmt.Errorf("an agent does not have the revocation: %w", ctx.Err())
		}
	}
}

// revokeDecide has a proxy in this process decide requests, without and with revocations in turn. Each sample begins
// with a change of the set, so it includes the one lookup that follows a change.
func (b *bench) revokeDecide(context.Context, *stage) error {
	const revocations, requests = 10_000, 2000
	records := make([]revocation.Record, revocations)
	for i := range records {
		r := &records[i]
		r.ID, r.Before, r.Revision = fmt.Sprintf("spiffe://%s/stolen/%d", trustDomain, i), time.Now(), 1
		if i%2 == 0 {
			_, _ = rand.Read(r.Serial[:]) // it never fails
		}
	}
	set := new(revocation.Set).With(records...)
	p, err := proxy.New(proxy.Config{})
	if err != nil {
		return err
	}
	defer p.Close()
	conn, caller, err := acceptCaller(p)
	if err != nil {
		return err
	}
	defer conn.Close()
	request := &http.Request{Method: "GET", RequestURI: "/orders/7", Host: "service", ProtoMajor: 1}
	var took [2][]float64
	var added []float64
	for range b.n(501, 51) {
		for i, in := range []*revocation.Set{nil, set} {
			p.SetRevocations(in)
			begin := time.Now()
			for range requests {
				end, denial := conn.Begin(request, nil)
				if denial != nil {
					return errors.New(denial.Text)
				}
				end()
			}
			took[i] = append(took[i], us(time.Since(begin))/requests)
		}
		added = append(added, 100*(took[1][len(added)]/took[0][len(added)]-1))
	}
	begin := time.Now()
	for range requests {
		if set.Covers(new(revocation.OfCertificate(caller.ID, caller.Certificates[0])), time.Now()) != nil {
			return errors.New("the caller is revoked")
		}
	}
	lookup := us(time.Since(begin)) / requests
	without, with, percent := spreadOf(took[0]).p50, spreadOf(took[1]).p50, spreadOf(added).p50
	b.sample("RevokeDecide", revocations, without, "without-us", with, "with-us", lookup, "lookup-us")
	b.result(revokeDecideKey).add(check{got: percent, bar: 10}, "%.1f %% of %.2f us", percent, without)
	b.result(revokeDecideKey).add(check{}, "%.2f us once for each peer and change", lookup)
	return nil
}

// acceptCaller gives the proxy an identity and a path rule, and returns its end of a caller's connection.
func acceptCaller(p *proxy.Proxy) (*proxy.Accepted, *x509svid.SVID, error) {
	service, err := selfSigned(serviceID)
	if err != nil {
		return nil, nil, err
	}
	caller, err := selfSigned(callerID)
	if err != nil {
		return nil, nil, err
	}
	roots := x509bundle.FromX509Authorities(caller.ID.TrustDomain(),
		slices.Concat(service.Certificates, caller.Certificates))
	p.SetIdentity(service, x509bundle.NewSet(roots))
	p.SetRules(service.ID, intention.NewSet([]*identity.Intention{{
		ID: "orders", From: callerID, To: serviceID, Action: identity.Allow,
		HTTP: []identity.HTTPMatch{{Method: "GET", Path: "/orders/*"}},
	}}), time.Now().Add(time.Hour))
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, nil, err
	}
	defer l.Close()
	client, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		return nil, nil, err
	}
	defer client.Close() // the proxy does not read
	raw, err := l.Accept()
	if err != nil {
		return nil, nil, err
	}
	var g errgroup.Group
	g.Go(tls.Client(client, tlsconfig.MTLSClientConfig(caller, roots, tlsconfig.AuthorizeAny())).Handshake)
	conn, err := p.Accept(raw, proxy.ProtocolHTTP1)
	if err = errors.Join(err, g.Wait()); err != nil {
		return nil, nil, err
	}
	return conn.NetConn().(*proxy.Accepted), caller, nil
}

func selfSigned(id string) (*x509svid.SVID, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	svid := &x509svid.SVID{ID: spiffeid.RequireFromString(id), PrivateKey: key}
	c := &x509.Certificate{
		URIs: []*url.URL{svid.ID.URL()}, KeyUsage: x509.KeyUsageDigitalSignature, NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err == nil {
		svid.Certificates, err = x509.ParseCertificates(der)
	}
	return svid, err
}
