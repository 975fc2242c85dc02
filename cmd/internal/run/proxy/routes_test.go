package proxy

import (
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/mesh/proxy"
)

const (
	dbID  = "spiffe://example.org/db"
	webID = "spiffe://example.org/web"
	toDB  = "=db.shop:8443," + dbID
)

var quiet = slog.New(slog.DiscardHandler)

// must is for the steps that set a test up.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestRoutes(t *testing.T) {
	for _, c := range []struct{ in, out, fault string }{
		{":8443=127.0.0.1:8080", "127.0.0.1:5432" + toDB, ""},
		{"[::]:8443=[::1]:8080", "[::1]:0" + toDB + " [::1]:0" + toDB + " localhost:1" + toDB, ""},
		{"", "unix:/run/db.sock" + toDB + ",mode=0660,name=db", ""},
		{"127.0.0.2:80=127.0.0.1:80", "", ""},
		{":8443=127.0.0.1:80", "127.0.0.1:81=127.0.0.1:8443," + dbID, ""},
		{":80=localhost:80", "", "leads back"},
		{"0.0.0.0:80=[::1]:80", "", "leads back"},
		{"127.0.0.1:80=0.0.0.0:80", "", "leads back"},
		{":8443=127.0.0.1:81", "127.0.0.1:81=127.0.0.1:8443," + dbID, "leads back"},
		{":1=a:2 :1=a:3", "", "same address"},
		{":65536=a:1", "", "the form host:port"},
		{":1=::1:80", "", "the form host:port"},
		{":1=a\x1b:2", "", "the form host:port"},
		{":1=:80", "", "needs a host"},
		{":1=a:0", "", "needs a host"},
		{":1=a:2,xfcc=false", "", "Use xfcc"},
		{":1=127.0.0.1:2,source=127.0.0.6", "unix:/a" + toDB + ",protocol=http2", ""},
		{":1=a:2,source=", "", "must be an IP address"},
		{":1=a:2,source=0.0.0.0", "", "must be an IP address"},
		{":1=[::1]:2,source=127.0.0.6", "", "both be IPv4"},
		{"", "unix:/a" + toDB + ",protocol=", "must be tcp"},
		{"", "unix:/a" + toDB + ",mesh unix:/b" + toDB + ",mesh=db-0.shop:5432,name=db", ""},
		{"", "unix:/a" + toDB + ",mesh,mesh=db.shop:5432", "given twice"},
		{":1=a:2,mesh", "", "unknown option"},
		{":1=a:2,protocol=quic", "", "must be auto"},
		{"", "127.0.0.1:1=db:8443", "SPIFFE-ID"},
		{"", "127.0.0.1:1" + toDB + "/*", "exact SPIFFE ID"},
		{"", "127.0.0.1:1=db:2,spiffe://example.org", "exact SPIFFE ID"},
		{"", "0.0.0.0:1" + toDB, "--allow-remote-callers"},
		{"", "[::]:1" + toDB, "--allow-remote-callers"},
		{"", "192.0.2.1:1" + toDB, "--allow-remote-callers"},
		{"", "localhost.test:1" + toDB, "needs IP:PORT"},
		{"", "unix:@abstract" + toDB, "absolute path"},
		{"", "127.0.0.1:1" + toDB + ",mode=0600", "unix:/PATH listener"},
		{"", "unix:/a" + toDB + ",name=a=b", "must be a letter"},
		{"", "unix:/a" + toDB + ",name=a unix:/b" + toDB + ",name=A", "same name"},
	} {
		_, err := parseRoutes(t.Context(), &Config{Inbound: strings.Fields(c.in), Outbound: strings.Fields(c.out)})
		if (err == nil) != (c.fault == "") || err != nil && !strings.Contains(err.Error(), c.fault) {
			t.Errorf("%q %q: %v, want %q", c.in, c.out, err, c.fault)
		}
	}
	routes := must(parseRoutes(t.Context(), &Config{
		Inbound: []string{":1=a:2,xfcc,proxy-protocol,protocol=http2"}, Outbound: []string{":3" + toDB},
		RemoteCallers: true,
	}))
	if in := routes[0].in; !in.XFCC || !in.ProxyProtocol || in.Protocol != proxy.ProtocolHTTP2 ||
		routes[1].name != "1" {
		t.Errorf("%+v, %+v", routes[0], routes[1])
	}
}

func FuzzRoute(f *testing.F) {
	f.Add("[::1]:5432" + toDB + ",name=db")
	f.Add("unix:/run/db.sock" + toDB + ",mode=660")
	f.Add("127.0.0.1:5432" + toDB + ",mesh=db.shop:5432")
	f.Fuzz(func(t *testing.T, s string) {
		r, err := parseRoute(s, true)
		if err != nil {
			return
		}
		again, err := parseRoute(r.listen.String()+"="+r.target.String()+","+r.id.String(), true)
		if err != nil || again.listen != r.listen || again.target != r.target || again.id != r.id {
			t.Errorf("%+v became %+v, %v", r, again, err)
		}
	})
}

func TestUnixListener(t *testing.T) {
	a := address{path: filepath.Join(t.TempDir(), "s")}
	for _, mode := range []fs.FileMode{0o660, 0o600} { // the second replaces the dead socket of the first
		l := must(listen(a, mode))
		if got := must(os.Stat(a.path)).Mode().Perm(); got != mode {
			t.Errorf("mode %v, want %v", got, mode)
		}
		if _, err := listen(a, mode); err == nil {
			t.Error("a live socket was replaced")
		}
		l.(*net.UnixListener).SetUnlinkOnClose(false)
		l.Close()
	}
	a.path += ".txt"
	must(os.Create(a.path)).Close()
	if _, err := listen(a, 0o600); err == nil {
		t.Error("a file was replaced")
	}
}

func TestSameUser(t *testing.T) {
	for _, a := range []address{{host: "127.0.0.1"}, {host: "::1"}, {path: filepath.Join(t.TempDir(), "s")}} {
		l, err := listen(a, 0o600)
		if err != nil && a.host == "::1" {
			t.Log("no IPv6:", err)
			continue
		}
		defer must(l, err).Close()
		dial := func() net.Conn { return must(net.Dial(l.Addr().Network(), l.Addr().String())) }
		caller, accepted := dial(), must(l.Accept())
		defer accepted.Close()
		if uid, err := callerUID(accepted); err != nil || int(uid) != os.Geteuid() {
			t.Fatalf("%s: uid %d, %v", a, uid, err)
		}
		caller.Close()
		if uid, err := callerUID(accepted); err == nil && uid == 0 && a.path == "" {
			t.Errorf("%s: a closed socket counts as root's", a)
		}
		defer dial().Close()
		if err := tryUserLookup(l); err != nil {
			t.Errorf("%s: the trial at the start failed: %v", a, err)
		}
		self := uint32(os.Geteuid())
		last := selfreport.UnknownUser
		report := func(cause selfreport.Cause) { last = cause }
		must(onlyUsers(l, []uint32{self + 1, self}, new(refusals), quiet, report).Accept()).Close()
		if last != "" {
			t.Errorf("%s: an accepted caller has left the report %q, want it to end", a, last)
		}

		go func() {
			onlyAnother := onlyUsers(l, []uint32{self + 1}, new(refusals), quiet, func(selfreport.Cause) {})
			if c, err := onlyAnother.Accept(); err == nil {
				io.WriteString(c, "welcome")
				c.Close()
			}
		}()
		caller = dial()
		defer caller.Close()
		if got, _ := io.ReadAll(caller); len(got) > 0 {
			t.Errorf("%s: another user read %q", a, got)
		}
	}
}
