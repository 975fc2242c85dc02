package envoy

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

const (
	sdsWeb     = "spiffe://example.org/web"
	sdsAdmin   = "spiffe://example.org/admin"
	sdsDB      = "spiffe://example.org/db"
	sdsPartner = "spiffe://partner.example"
)

// sdsNode is a running server. The caller of its public socket is "web", and that of its private one "db".
type sdsNode struct {
	workloadapi.Source // FetchJWT is not called

	t              *testing.T
	ctx            context.Context // with the header
	sds            *SDS
	public, volume *grpc.ClientConn
	stop           func()

	mu      sync.Mutex
	state   map[string]any // *identity.Update or error
	changed chan struct{}
	taken   chan struct{} // gets a token when a stream has taken an update
	log     bytes.Buffer
}

func startSDS(t *testing.T, edits ...func(*workloadapi.Config)) *sdsNode {
	return startSDSWith(t, SDSOptions{}, edits...)
}

func startSDSWith(t *testing.T, o SDSOptions, edits ...func(*workloadapi.Config)) *sdsNode {
	t.Parallel()
	dir, err := os.MkdirTemp("", "sds") // t.TempDir is too long for a socket
	n := &sdsNode{t: t, state: map[string]any{}, changed: make(chan struct{}), taken: make(chan struct{}, 1)}
	n.check(err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	n.set(n.update("1", sdsWeb, sdsAdmin))
	n.state["db"] = n.update("1", sdsDB)
	conf := workloadapi.Config{Path: filepath.Join(dir, "n"), Source: n, Attestor: n}
	for _, edit := range edits {
		edit(&conf)
	}
	api, err := workloadapi.New(conf)
	n.check(err)
	n.sds = RegisterSDSWith(api, slog.New(slog.NewTextHandler(n, nil)), o)
	_, err = api.Open(filepath.Join(dir, "v"), 0, "db", func(context.Context) (*attestor.Workload, error) {
		return &attestor.Workload{Key: "db"}, nil
	})
	n.check(err)
	running, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = api.Run(running) })
	t.Cleanup(wg.Wait)
	dial := func(name string) *grpc.ClientConn {
		c, err := grpc.NewClient("unix://"+filepath.Join(dir, name), grpc.WithStaticStreamWindowSize(64<<10),
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		n.check(err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	n.ctx = metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true")
	n.public, n.volume, n.stop = dial("n"), dial("v"), stop
	return n
}

func (n *sdsNode) check(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

// update has the same SVIDs for the same generation. Its roots are words, which nothing here parses.
func (n *sdsNode) update(generation string, ids ...string) *identity.Update {
	u := &identity.Update{Bundles: map[spiffeid.TrustDomain]*identity.Bundle{}}
	for _, name := range []string{"example.org", "partner.example"} {
		u.Bundles[spiffeid.RequireTrustDomainFromString(name)] = &identity.Bundle{X509: [][]byte{[]byte("root")}}
	}
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	for _, text := range ids {
		id := spiffeid.RequireFromString(text)
		template := &x509.Certificate{URIs: []*url.URL{id.URL()}}
		serial := strings.NewReader(strings.Repeat("1", 64))
		der, err := x509.CreateCertificate(serial, template, template, key.Public(), key)
		n.check(err)
		u.SVIDs = append(u.SVIDs, identity.X509SVID{ID: id, Chain: [][]byte{der}, Key: []byte("key" + generation)})
	}
	return u
}

func (n *sdsNode) set(web any) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.state["web"] = web
	close(n.changed)
	n.changed = make(chan struct{})
}

func (n *sdsNode) Write(line []byte) (int, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.log.Write(line)
}

func (n *sdsNode) logged() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.log.String()
}

func (n *sdsNode) Attest(context.Context, *attestor.Peer) (*attestor.Workload, error) {
	return &attestor.Workload{Key: "web"}, nil
}

func (n *sdsNode) Current(ctx context.Context, attest attestor.Func) (*identity.Update, error) {
	w, err := attest(ctx)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if err, ok := n.state[w.Key].(error); ok {
		return nil, err
	}
	return n.state[w.Key].(*identity.Update), nil
}

func (n *sdsNode) Updates(ctx context.Context, attest attestor.Func, send func(*identity.Update) error) error {
	for {
		n.mu.Lock()
		changed := n.changed
		n.mu.Unlock()
		u, err := n.Current(ctx, attest)
		if err == nil {
			err = send(u)
		}
		if err != nil {
			return err
		}
		select {
		case n.taken <- struct{}{}:
		default:
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// sdsClient is a stream of either variant.
type sdsClient struct {
	grpc.ClientStream
	n     *sdsNode
	delta bool
}

// open sends the first request, whose type selects the variant.
func (n *sdsNode) open(conn *grpc.ClientConn, first proto.Message) *sdsClient {
	n.t.Helper()
	method := "StreamSecrets"
	_, delta := first.(*envoyv1.DeltaDiscoveryRequest)
	if delta {
		method = "DeltaSecrets"
	}
	stream, err := conn.NewStream(n.ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true},
		"/"+SDSService+"/"+method)
	n.check(err)
	c := &sdsClient{stream, n, delta}
	c.send(first)
	return c
}

// send leaves it to the next receive to report a stream that has ended.
func (c *sdsClient) send(req proto.Message) { _ = c.SendMsg(req) }

// next describes the next response, with a removed name as -NAME, and returns the versions of a delta.
func (c *sdsClient) next() (string, map[string]string, error) {
	if !c.delta {
		var resp envoyv1.DiscoveryResponse
		err := c.RecvMsg(&resp)
		if err == nil && (resp.Nonce == "" || resp.VersionInfo == "" || resp.TypeUrl != secretType) {
			c.n.t.Errorf("nonce %q, version %q, type %q", resp.Nonce, resp.VersionInfo, resp.TypeUrl)
		}
		return c.n.describe(resp.Resources...), nil, err
	}
	var resp envoyv1.DeltaDiscoveryResponse
	err := c.RecvMsg(&resp)
	var parts []string
	versions := map[string]string{}
	for _, r := range resp.Resources {
		parts, versions[r.Name] = append(parts, c.n.describe(r.Resource)), r.Version
	}
	for _, name := range resp.RemovedResources {
		parts = append(parts, "-"+name)
	}
	return strings.Join(parts, " "), versions, err
}

func (c *sdsClient) expect(want string) map[string]string {
	c.n.t.Helper()
	got, versions, err := c.next()
	if got != want || err != nil {
		c.n.t.Fatalf("got  %s (%v)\nwant %s", got, err, want)
	}
	return versions
}

// describe writes each secret as NAME=PATH:KEY, NAME=[DOMAINS], NAME=plain:ROOTS, NAME=stand-in or NAME=no-trust.
func (n *sdsNode) describe(resources ...*anypb.Any) string {
	var parts []string
	for _, r := range resources {
		var s envoyv1.Secret
		n.check(proto.Unmarshal(r.Value, &s))
		var what string
		switch trust := s.ValidationContext; {
		case trust == nil:
			block, _ := pem.Decode(s.TlsCertificate.CertificateChain.InlineBytes)
			cert, err := x509.ParseCertificate(block.Bytes)
			n.check(err)
			key, _ := pem.Decode(s.TlsCertificate.PrivateKey.InlineBytes)
			if what = "stand-in"; len(cert.URIs) > 0 {
				what = cert.URIs[0].Path + ":" + string(key.Bytes)
			}
		case trust.TrustedCa != nil:
			text := trust.TrustedCa.InlineBytes
			what = fmt.Sprint("plain:", bytes.Count(text, []byte("BEGIN")))
			if block, _ := pem.Decode(text); bytes.Contains(block.Bytes, []byte("trust has ended")) {
				what = "no-trust"
			}
		default:
			var config envoyv1.SPIFFECertValidatorConfig
			n.check(proto.Unmarshal(trust.CustomValidatorConfig.TypedConfig.Value, &config))
			var names []string
			for _, td := range config.TrustDomains {
				names = append(names, td.Name)
			}
			what = fmt.Sprint(names)
		}
		parts = append(parts, s.Name+"="+what)
	}
	return strings.Join(parts, " ")
}
