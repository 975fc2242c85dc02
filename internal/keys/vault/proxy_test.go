package vault

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
)

// fakeProxy forwards every request to the fake.
type fakeProxy struct {
	*httptest.Server
	asked   atomic.Int64
	refuses atomic.Bool
}

func newFakeProxy(t *testing.T, to string) *fakeProxy {
	p := &fakeProxy{}
	p.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.asked.Add(1)
		if r.Method != http.MethodConnect || p.refuses.Load() {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		out, err := net.Dial("tcp", to)
		if err != nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		in, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		_, _ = io.WriteString(in, "HTTP/1.1 200 Connection established\r\n\r\n")
		go func() { _, _ = io.Copy(out, in); out.Close() }()
		_, _ = io.Copy(in, out)
		in.Close()
	}))
	t.Cleanup(func() { p.CloseClientConnections(); p.Close() })
	return p
}

// closedPort is an address of this machine where nobody answers.
func closedPort(t *testing.T) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return l.Addr().String()
}

func TestProxy(t *testing.T) {
	f := newFake(t)
	p := newFakeProxy(t, f.Listener.Addr().String())
	via := func(c *Config) {
		c.Proxy = func(*http.Request) (*url.URL, error) { return url.Parse(p.URL) }
	}

	t.Run("a server that can be reached is asked directly", func(t *testing.T) {
		mustEcho(t, f.client(t, via))
		if n := p.asked.Load(); n != 0 {
			t.Errorf("the proxy was asked %d times", n)
		}
	})
	away := closedPort(t)
	c := f.client(t, via, func(c *Config) { c.Address = "https://" + away })
	t.Run("one that cannot be reached is asked by the proxy, bodies included", func(t *testing.T) {
		if err := c.Do(t.Context(), http.MethodPost, "echo", map[string]string{"a": "b"}, nil); err != nil {
			t.Fatal(err)
		}
		if p.asked.Load() == 0 {
			t.Error("the proxy was not asked")
		}
	})
	t.Run("where neither leads to it, both are named", func(t *testing.T) {
		p.refuses.Store(true)
		p.CloseClientConnections()
		c.http.CloseIdleConnections()
		err := echo(c)
		wantErr(t, err, ErrUnavailable)
		for _, want := range []string{"directly", "refused", "HTTPS_PROXY", "returned HTTP status 403"} {
			if !strings.Contains(err.Error(), want) {
				t.Errorf("%q is not in: %v", want, err)
			}
		}
	})
}
