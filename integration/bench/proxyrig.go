package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"golang.org/x/sys/unix"

	"countersign.io/countersign/integration/cluster"
)

const callerID, serviceID = "spiffe://" + trustDomain + "/caller", "spiffe://" + trustDomain + "/service"

// rig is a stage with two identities, the programs behind the proxies, and the rules that let one call the other.
type rig struct {
	*stage
	program               string // our proxy's file
	echo, sink, web, grpc string // the programs' addresses
	clientTLS, serverTLS  *tls.Config
	rival                 rival
	classical             bool // both products run without the post-quantum key exchange
}

// withoutPostQuantum makes a measurement use X25519 instead of our default key exchange.
func withoutPostQuantum(measure func(*rig, context.Context) error) func(*rig, context.Context) error {
	return func(r *rig, ctx context.Context) error {
		with := *r
		with.classical = true
		return measure(&with, ctx)
	}
}

// keyExchanges returns what a client offers. The first is the one that must be negotiated.
func (r *rig) keyExchanges() []tls.CurveID {
	if r.classical {
		return []tls.CurveID{tls.X25519, tls.CurveP256}
	}
	return []tls.CurveID{tls.X25519MLKEM768, tls.X25519, tls.CurveP256}
}

// rival is the proxy that ours is compared with.
type rival struct {
	name, version string // the version may be empty
	prefix        string // of its rows' keys
	start         product
	bar           float64 // replaces those of the contests, unless it is zero
}

func (r rival) measured() string { return r.name + " " + r.version + ", same run" }

// product starts one end of a pair of proxies. With parse, an inbound end applies an HTTP rule.
type product func(inbound bool, listen, target string, parse bool) (*cluster.Process, error)

// pair is an outbound proxy in front of an inbound one.
type pair struct {
	address string
	in, out *cluster.Process
}

// withRig makes measurements share one rig.
func withRig() func(func(*rig, context.Context) error) func(context.Context, *stage) error {
	var r *rig
	var err error
	return func(measure func(*rig, context.Context) error) func(context.Context, *stage) error {
		return func(ctx context.Context, s *stage) error {
			if r == nil {
				r = &rig{stage: s, program: filepath.Join(s.bin, "countersign-agent")}
				r.rival = rival{name: "HAProxy", prefix: "proxy-", start: r.haproxy}
				err = r.setUp(ctx)
			}
			if err != nil {
				return err
			}
			return measure(r, ctx)
		}
	}
}

func (r *rig) setUp(ctx context.Context) (err error) {
	if r.echo, err = r.serve(func(c net.Conn) { copyBy(c, c, 512) }); err != nil {
		return err
	}
	if r.sink, err = r.serve(func(c net.Conn) { fmt.Fprint(c, copyBy(io.Discard, c, 256<<10)) }); err != nil {
		return err
	}
	l, err := r.listen()
	if err != nil {
		return err
	}
	r.web = l.Addr().String()
	go http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, "%100d", 7) }))
	if r.grpc, err = r.serveGRPC(); err != nil {
		return err
	}
	for address, more := range map[string][]string{
		r.echo: nil, r.sink: nil, r.web: {"--http", "GET /orders/*"}, r.grpc: {"--http", "POST /orders/*"},
	} {
		_, port, _ := net.SplitHostPort(address)
		args := []string{"intention", "create", "--from", callerID, "--to", serviceID, "--allow", "--port", port}
		if _, err := r.c.Admin(ctx, append(args, more...)...); err != nil {
			return err
		}
	}
	for _, path := range []string{"/caller", "/service"} {
		_, stop, err := r.openStream(ctx, path)
		if err != nil {
			return err
		}
		r.undo = append(r.undo, stop)
	}
	return r.fetchSVIDs(ctx)
}

// fetchSVIDs gives the rivals and the relay the same identities as the proxies have.
func (r *rig) fetchSVIDs(ctx context.Context) error {
	x, err := workloadapi.FetchX509Context(ctx, workloadapi.WithAddr(r.agent.Endpoint()))
	if err != nil {
		return err
	}
	bundle, err := x.Bundles.GetX509BundleForTrustDomain(spiffeid.RequireTrustDomainFromString(trustDomain))
	if err != nil {
		return err
	}
	files, svids := map[string][]byte{}, map[string]*x509svid.SVID{}
	if files["bundle"], err = bundle.Marshal(); err != nil {
		return err
	}
	for _, svid := range x.SVIDs {
		chain, key, err := svid.Marshal()
		if err != nil {
			return err
		}
		files[svid.ID.Path()], svids[svid.ID.String()] = slices.Concat(chain, key), svid
	}
	for name, data := range files {
		if err := os.WriteFile(filepath.Join(r.c.Dir, name+".pem"), data, 0o600); err != nil {
			return err
		}
	}
	r.clientTLS = tlsconfig.MTLSClientConfig(svids[callerID], bundle, tlsconfig.AuthorizeAny())
	r.serverTLS = tlsconfig.MTLSServerConfig(svids[serviceID], bundle, tlsconfig.AuthorizeAny())
	return nil
}

// copyBy hides the connections' own ways to copy, which take a pipe or a large buffer each.
func copyBy(to io.Writer, from io.Reader, size int) int64 {
	n, _ := io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, size))
	return n
}

func (r *rig) listen() (net.Listener, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err == nil {
		r.undo = append(r.undo, func() { l.Close() })
	}
	return l, err
}

func (r *rig) serve(handle func(net.Conn)) (address string, err error) {
	l, err := r.listen()
	if err != nil {
		return "", err
	}
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() { defer c.Close(); handle(c) }()
		}
	}()
	return l.Addr().String(), nil
}

func (r *rig) launch(name string, env []string, argv ...string) (*cluster.Process, error) {
	dir, err := os.MkdirTemp(r.c.Dir, name)
	if err != nil {
		return nil, err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return nil, err
	}
	defer log.Close()
	return r.c.Start(name, env, log, argv...)
}

func (r *rig) countersign(inbound bool, listen, target string, _ bool) (*cluster.Process, error) {
	id, flag, route := serviceID, "--inbound", listen+"="+target
	if !inbound {
		id, flag, route = callerID, "--outbound", route+","+serviceID
	}
	env := []string{"SPIFFE_ENDPOINT_SOCKET=" + r.agent.Endpoint()}
	if r.classical {
		env = append(env, "GODEBUG=tlsmlkem=0")
	}
	return r.launch("proxy", env, r.program, "proxy", "--id", id, flag, route, "--same-user")
}

// HAProxy gets one thread like our proxy, and the same cipher. The rest are its defaults. Its OpenSSL 3.0 has no
// ML-KEM, so the row that counts handshakes runs withoutPostQuantum.
const haproxyConfig = `global
  nbthread 1
  maxconn 400
defaults
  timeout connect 5s
  timeout client 60s
  timeout server 60s
listen bench
  bind %s
  server next %s
  %s
`

// HAProxy 2.6 takes the key exchange of outgoing connections from OpenSSL's configuration. The machine's may prefer
// P-384, which doubles HAProxy's figure.
const opensslConfig = `openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = tls
[tls]
Groups = X25519:P-256
`

func (r *rig) haproxy(inbound bool, listen, target string, parse bool) (*cluster.Process, error) {
	program, err := exec.LookPath("haproxy")
	if err != nil {
		if program, err = exec.LookPath("/usr/sbin/haproxy"); err != nil {
			return nil, fmt.Errorf("install Debian's package haproxy for the comparison: %w", err)
		}
	}
	mode, mutual := "mode tcp", fmt.Sprintf(" ssl ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256 "+
		"verify required ca-file %[1]s/bundle.pem crt %[1]s/", r.c.Dir)
	if parse {
		mode = "mode http\n  http-request deny unless { method GET } { path_beg /orders/ }"
	}
	file := filepath.Join(r.c.Dir, listen+".cfg")
	if parse && target == r.grpc {
		mode, listen, target = strings.Replace(mode, "GET", "POST", 1), listen+" proto h2", target+" proto h2"
	}
	if inbound {
		listen += mutual + "service.pem curves X25519:P-256"
	} else {
		target += mutual + "caller.pem"
	}
	if err := os.WriteFile(file, fmt.Appendf(nil, haproxyConfig, listen, target, mode), 0o600); err != nil {
		return nil, err
	}
	if err := os.WriteFile(file+".openssl", []byte(opensslConfig), 0o600); err != nil {
		return nil, err
	}
	return r.launch("haproxy", []string{"OPENSSL_CONF=" + file + ".openssl"}, program, "-db", "-f", file)
}

// startPair returns once both ends listen. If between is set, it puts something in front of the inbound end.
func (r *rig) startPair(start product, program string, between func(string) (string, error)) (p pair, err error) {
	end := func(inbound bool, target string) (process *cluster.Process, err error) {
		if p.address, err = cluster.FreeAddress(); err != nil {
			return nil, err
		}
		parse := inbound && (program == r.web || program == r.grpc)
		if process, err = start(inbound, p.address, target, parse); err != nil {
			return nil, err
		}
		return process, retryFor(10*time.Second, func() error {
			c, err := net.Dial("tcp", p.address)
			if err == nil {
				c.Close()
			}
			return err
		})
	}
	if p.in, err = end(true, program); err == nil && between != nil {
		p.address, err = between(p.address)
	}
	if err == nil {
		p.out, err = end(false, p.address)
	}
	return p, err
}

func retryFor(limit time.Duration, try func() error) error {
	for begin := time.Now(); ; time.Sleep(5 * time.Millisecond) {
		if err := try(); err == nil || time.Since(begin) > limit {
			return err
		}
	}
}

func (p pair) stop() { p.in.Kill(); p.out.Kill() }

// cpu reads the CPU clocks of both ends (see clock_getcpuclockid). The ticks of /proc are too coarse for short samples.
func (p pair) cpu() (in, out time.Duration, err error) {
	var used [2]unix.Timespec
	for i, process := range []*cluster.Process{p.in, p.out} {
		if err := unix.ClockGettime(int32(^process.PID()<<3|2), &used[i]); err != nil {
			return 0, 0, fmt.Errorf("reading the CPU time of %s: %w", process.Name, err)
		}
	}
	return time.Duration(used[0].Nano()), time.Duration(used[1].Nano()), nil
}
