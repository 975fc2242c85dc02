package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	agentv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/agent/v1"
	bundlev1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/bundle/v1"
	entryv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/entry/v1"
	svidv1 "github.com/spiffe/spire-api-sdk/proto/spire/api/server/svid/v1"
	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/integration/cluster"
)

// The placeholders are the trust domain, the folder, the server's host and port, further settings, and the agent's join
// token and name.
const (
	spireServerConfig = `server {
  trust_domain = "%[1]s"
  data_dir = "%[2]s/server"
  socket_path = "%[2]s/server.sock"
  bind_address = "%[3]s"
  bind_port = %[4]s
  ratelimit {
    attestation = false
    signing = false
  }
  %[5]s
}
plugins {
  DataStore "sql" {
    plugin_data {
      database_type = "sqlite3"
      connection_string = "%[2]s/server/datastore.sqlite3"
    }
  }
  KeyManager "disk" {
    plugin_data { keys_path = "%[2]s/server/keys.json" }
  }
  NodeAttestor "join_token" {
    plugin_data {}
  }
}
`
	spireAgentConfig = `agent {
  trust_domain = "%[1]s"
  data_dir = "%[2]s/%[7]s"
  socket_path = "%[2]s/%[7]s.sock"
  trust_bundle_path = "%[2]s/bundle.pem"
  server_address = "%[3]s"
  server_port = %[4]s
  join_token = "%[6]s"
  %[5]s
}
plugins {
  KeyManager "memory" {
    plugin_data {}
  }
  NodeAttestor "join_token" {
    plugin_data {}
  }
  WorkloadAttestor "unix" {
    plugin_data {}
  }
}
`
)

// spire is one server of SPIRE and one agent, each started when it is first needed.
type spire struct {
	*bench
	folder         string // below that of the run
	serverSettings string // in addition to spireServerConfig
	processes      cluster.Cluster
	server, agent  *cluster.Process
	host, port     string
	admin          *grpc.ClientConn // on the server's socket
	bundle         *x509bundle.Bundle
	agentID        *types.SPIFFEID
	stream         *watcher // open at the agent, with one identity
	undo           []func() error
}

func (s *spire) path(name string) string { return filepath.Join(s.dir, s.folder, name) }

func (s *spire) endpoint() string { return "unix://" + s.path("agent.sock") }

func (s *spire) close() {
	for _, f := range s.undo {
		_ = f()
	}
	s.processes.Close()
}

// logs returns the end of the logs of the server and the first agent.
func (s *spire) logs() string {
	var all []string
	for _, name := range []string{"server.log", "agent.log", "agent-1.log"} {
		data, _ := os.ReadFile(s.path(name))
		lines := strings.Split(strings.TrimSpace(string(data)), "\n")
		all = append(all, lines[max(0, len(lines)-8):]...)
	}
	return strings.Join(all, "\n")
}

// soon repeats f until it succeeds, for up to a minute.
func (s *spire) soon(ctx context.Context, f func() error) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return eventually(ctx, 200*time.Millisecond, f)
}

func (s *spire) launch(name, program, config string) (*cluster.Process, error) {
	if err := errors.Join(os.MkdirAll(s.path(name), 0o700),
		os.WriteFile(s.path(name+".conf"), []byte(config), 0o600)); err != nil {
		return nil, err
	}
	log, err := os.Create(s.path(name + ".log"))
	if err != nil {
		return nil, err
	}
	s.undo = append(s.undo, log.Close)
	return s.processes.Start("spire-"+name, nil, log, program, "run", "-config", s.path(name+".conf"))
}

func (s *spire) dial(target string, c credentials.TransportCredentials) (*grpc.ClientConn, error) {
	conn, err := grpc.NewClient(target, grpc.WithTransportCredentials(c))
	if err == nil {
		s.undo = append(s.undo, conn.Close)
	}
	return conn, err
}

func (s *spire) launchServer() (err error) {
	config := fmt.Sprintf(spireServerConfig, trustDomain, s.path(""), s.host, s.port, s.serverSettings)
	s.server, err = s.launch("server", s.spire.server, config)
	return err
}

func (s *spire) launchAgent(name, token, settings string) (*cluster.Process, error) {
	config := fmt.Sprintf(spireAgentConfig, trustDomain, s.path(""), s.host, s.port, settings, token, name)
	return s.launch(name, s.spire.agent, config)
}

func (s *spire) startServer(ctx context.Context) error {
	if s.server != nil {
		return nil
	}
	address, err := cluster.FreeAddress()
	if err != nil {
		return err
	}
	s.host, s.port, _ = net.SplitHostPort(address)
	if err := s.launchServer(); err != nil {
		return err
	}
	if s.admin, err = s.dial("unix://"+s.path("server.sock"), insecure.NewCredentials()); err != nil {
		return err
	}
	s.bundle = x509bundle.New(spiffeid.RequireTrustDomainFromString(trustDomain))
	return s.soon(ctx, func() error {
		b, err := bundlev1.NewBundleClient(s.admin).GetBundle(ctx, &bundlev1.GetBundleRequest{})
		if err != nil {
			return fmt.Errorf("asking the server for its bundle: %w", err)
		}
		for _, a := range b.X509Authorities {
			cert, err := x509.ParseCertificate(a.Asn1)
			if err != nil {
				return err
			}
			s.bundle.AddX509Authority(cert)
		}
		roots, err := s.bundle.Marshal()
		return errors.Join(err, os.WriteFile(s.path("bundle.pem"), roots, 0o600))
	})
}

// joinToken returns a token, and the ID of the agent that uses it.
func (s *spire) joinToken(ctx context.Context) (string, *types.SPIFFEID, error) {
	t, err := agentv1.NewAgentClient(s.admin).CreateJoinToken(ctx, &agentv1.CreateJoinTokenRequest{Ttl: 600})
	if err != nil {
		return "", nil, fmt.Errorf("creating a join token: %w", err)
	}
	return t.Value, joinedID(t.Value), nil
}

func joinedID(token string) *types.SPIFFEID {
	return &types.SPIFFEID{TrustDomain: trustDomain, Path: "/spire/agent/join_token/" + token}
}

// startAgent also gives this process an identity, and holds a stream for it.
func (s *spire) startAgent(ctx context.Context) error {
	if s.agent != nil {
		return nil
	}
	token, id, err := s.joinToken(ctx)
	if err != nil {
		return err
	}
	s.agentID = id
	if _, err := s.createOwn(ctx, "/cached"); err != nil {
		return err
	}
	if s.agent, err = s.launchAgent("agent", token, ""); err != nil {
		return err
	}
	conn, client, err := workloadAPI(s.endpoint())
	if err != nil {
		return err
	}
	s.undo = append(s.undo, conn.Close)
	return s.soon(ctx, func() (err error) {
		if s.stream, err = watch(ctx, client); err == nil {
			_, err = s.stream.until(ctx, "spiffe://"+trustDomain+"/cached", true)
		}
		return err
	})
}

// createEntries gives this process the identities with these paths at an agent, and returns the entries' IDs.
func (s *spire) createEntries(ctx context.Context, agent *types.SPIFFEID, paths ...string) ([]string, error) {
	var entries []*types.Entry
	for _, path := range paths {
		entries = append(entries, spireEntry(agent, path, os.Getuid()))
	}
	return s.create(ctx, entries)
}

func spireEntry(parent *types.SPIFFEID, path string, uid int) *types.Entry {
	return &types.Entry{
		ParentId: parent, SpiffeId: &types.SPIFFEID{TrustDomain: trustDomain, Path: path},
		Selectors: []*types.Selector{{Type: "unix", Value: fmt.Sprint("uid:", uid)}},
	}
}

func (s *spire) create(ctx context.Context, entries []*types.Entry) (ids []string, err error) {
	res, err := entryv1.NewEntryClient(s.admin).BatchCreateEntry(ctx,
		&entryv1.BatchCreateEntryRequest{Entries: entries})
	if err != nil {
		return nil, fmt.Errorf("creating entries: %w", err)
	}
	for _, r := range res.Results {
		if r.Status.GetCode() != 0 {
			return nil, fmt.Errorf("creating an entry: %s", r.Status.GetMessage())
		}
		ids = append(ids, r.Entry.GetId())
	}
	if len(ids) != len(entries) {
		return nil, fmt.Errorf("creating entries: %d results for %d", len(ids), len(entries))
	}
	return ids, nil
}

func (s *spire) createOwn(ctx context.Context, path string) (id string, err error) {
	ids, err := s.createEntries(ctx, s.agentID, path)
	if err != nil {
		return "", err
	}
	return ids[0], nil
}

func (s *spire) deleteEntry(ctx context.Context, id string) error {
	res, err := entryv1.NewEntryClient(s.admin).BatchDeleteEntry(ctx,
		&entryv1.BatchDeleteEntryRequest{Ids: []string{id}})
	for _, r := range res.GetResults() {
		if r.Status.GetCode() != 0 {
			err = errors.New(r.Status.GetMessage())
		}
	}
	if err != nil {
		return fmt.Errorf("deleting an entry: %w", err)
	}
	return nil
}

// newCaller attests a new agent, creates its entries, and connects with its SVID.
func (s *spire) newCaller(ctx context.Context, entries int) (*spireCaller, error) {
	token, id, err := s.joinToken(ctx)
	if err != nil {
		return nil, err
	}
	key, _, err := cluster.NewKey()
	if err != nil {
		return nil, err
	}
	c := &spireCaller{}
	if c.csr, err = x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key); err != nil {
		return nil, err
	}
	serverID := spiffeid.RequireFromPath(s.bundle.TrustDomain(), "/spire/server")
	dial := func(own ...tls.Certificate) (*grpc.ClientConn, error) {
		conf := tlsconfig.TLSClientConfig(s.bundle, tlsconfig.AuthorizeID(serverID))
		conf.Certificates = own
		return s.dial(net.JoinHostPort(s.host, s.port), credentials.NewTLS(conf))
	}
	guest, err := dial()
	if err != nil {
		return nil, err
	}
	defer guest.Close()
	chain, err := attestAtSPIRE(ctx, guest, token, c.csr)
	if err != nil {
		return nil, fmt.Errorf("attesting an agent: %w", err)
	}
	conn, err := dial(tls.Certificate{Certificate: chain, PrivateKey: key})
	if err != nil {
		return nil, err
	}
	c.client = svidv1.NewSVIDClient(conn)
	paths := make([]string, entries)
	for i := range paths {
		paths[i] = fmt.Sprintf("/ns/shop/sa/web-%d", i)
	}
	c.entries, err = s.createEntries(ctx, id, paths...)
	return c, err
}

func attestAtSPIRE(ctx context.Context, conn *grpc.ClientConn, token string, csr []byte) (chain [][]byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	stream, err := agentv1.NewAgentClient(conn).AttestAgent(ctx, grpc.WaitForReady(true))
	if err != nil {
		return nil, err
	}
	if err := stream.Send(&agentv1.AttestAgentRequest{Step: &agentv1.AttestAgentRequest_Params_{
		Params: &agentv1.AttestAgentRequest_Params{
			Data:   &types.AttestationData{Type: "join_token", Payload: []byte(token)},
			Params: &agentv1.AgentX509SVIDParams{Csr: csr},
		},
	}}); err != nil {
		return nil, err
	}
	res, err := stream.Recv()
	return res.GetResult().GetSvid().GetCertChain(), err
}
