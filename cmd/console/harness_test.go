package console

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"path"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// stubMember answers by a method's short name. An answer is a message, an error, or a channel to wait for.
type stubMember struct {
	changes, rotations chan any // messages of the streams, or the errors that end them

	mu      sync.Mutex
	answers map[string]any
	calls   map[string]int
	streams int
}

func (m *stubMember) set(method string, answer any) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.answers[method] = answer
}

// count returns the calls of a method, or of all if it is empty.
func (m *stubMember) count(method string) int {
	synctest.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.calls[method]
}

func (m *stubMember) Invoke(ctx context.Context, method string, _, reply any, _ ...grpc.CallOption) error {
	m.mu.Lock()
	m.calls[path.Base(method)]++
	if method != healthv1.Health_Check_FullMethodName { // a probe costs no audit record
		m.calls[""]++
	}
	answer := m.answers[path.Base(method)]
	m.mu.Unlock()
	return deliver(ctx, answer, reply)
}

func deliver(ctx context.Context, answer, reply any) error {
	switch a := answer.(type) {
	case error:
		return a
	case proto.Message:
		proto.Merge(reply.(proto.Message), a)
	case chan any:
		select {
		case next := <-a:
			return deliver(ctx, next, reply)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (m *stubMember) NewStream(ctx context.Context, _ *grpc.StreamDesc, method string,
	_ ...grpc.CallOption) (grpc.ClientStream, error) {
	if err := m.Invoke(ctx, method, nil, nil); err != nil {
		return nil, err
	}
	if path.Base(method) == "WatchRotation" {
		return &stubStream{ctx: ctx, next: m.rotations, rest: m.rotations}, nil
	}
	add := func(n int) {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.streams += n
	}
	add(1)
	context.AfterFunc(ctx, func() { add(-1) })
	return &stubStream{ctx: ctx, next: &adminv1.Changes{}, rest: m.changes}, nil
}

type stubStream struct {
	grpc.ClientStream
	ctx        context.Context
	next, rest any
}

func (*stubStream) SendMsg(any) error { return nil }
func (*stubStream) CloseSend() error  { return nil }
func (s *stubStream) RecvMsg(m any) error {
	next := s.next
	s.next = s.rest
	return deliver(s.ctx, next, m)
}

// memoryListener lets a whole console run on synctest's clock.
type memoryListener struct {
	*bufconn.Listener
	ip net.IP
}

func (l memoryListener) Addr() net.Addr { return &net.TCPAddr{IP: l.ip, Port: 8200} }

// rig is a running console, its member and a browser.
type rig struct {
	*Console
	t       *testing.T
	member  *stubMember
	browser *http.Client
	base    string
	ended   chan error
}

func withRig(t *testing.T, f func(*rig)) {
	synctest.Test(t, func(t *testing.T) {
		m := &stubMember{
			changes: make(chan any), rotations: make(chan any), answers: map[string]any{}, calls: map[string]int{},
		}
		l := memoryListener{bufconn.Listen(1 << 16), net.IPv4(127, 0, 0, 1)}
		c, err := New(Config{Listener: l, Conn: m, Check: func(ctx context.Context) (*adminv1.ExamineResponse, error) {
			return adminv1.NewCheckupClient(m).Examine(ctx, &adminv1.ExamineRequest{})
		}})
		if err != nil {
			t.Fatal(err)
		}
		jar, _ := cookiejar.New(nil)
		r := &rig{Console: c, t: t, member: m, base: "http://" + c.host + "/" + c.session.prefix + "/",
			ended: make(chan error, 1), browser: &http.Client{Jar: jar, Transport: &http.Transport{
				DisableKeepAlives: true,
				DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
					return l.DialContext(ctx)
				},
			}}}
		go func() { r.ended <- c.Run(t.Context()); close(r.ended) }()
		t.Cleanup(func() { <-r.ended })
		f(r)
	})
}

// get takes the names and values of headers in turn. "Host" and "Method" set those of the request.
func (r *rig) get(url string, headers ...string) (*http.Response, string) {
	r.t.Helper()
	req, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		r.t.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		switch headers[i] {
		case "Host":
			req.Host = headers[i+1]
		case "Method":
			req.Method = headers[i+1]
		default:
			req.Header.Add(headers[i], headers[i+1])
		}
	}
	res, err := r.browser.Do(req)
	if err != nil {
		r.t.Fatal(err)
	}
	defer res.Body.Close()
	body, _ := io.ReadAll(res.Body)
	return res, string(body)
}

func (r *rig) expect(code int, text, url string, headers ...string) string {
	r.t.Helper()
	res, body := r.get(url, headers...)
	if res.StatusCode != code || !strings.Contains(body, text) {
		r.t.Errorf("%v: got %d, want %d with %q:\n%s", headers, res.StatusCode, code, text, body)
	}
	return body
}

func (r *rig) enter() string { return r.expect(http.StatusOK, "<h1>Overview", r.Link()) }

// openTab collects the events of a page.
type openTab struct {
	io.Closer
	t    *testing.T
	mu   sync.Mutex
	text strings.Builder
}

func (r *rig) tab(page string) *openTab {
	res, err := r.browser.Get(r.base + "events/" + page)
	if err != nil || res.StatusCode != http.StatusOK {
		r.t.Fatal(res, err)
	}
	tab := &openTab{Closer: res.Body, t: r.t}
	go func() {
		defer res.Body.Close()
		for lines := bufio.NewScanner(res.Body); lines.Scan(); {
			tab.mu.Lock()
			tab.text.WriteString(lines.Text() + "\n")
			tab.mu.Unlock()
		}
	}()
	synctest.Wait()
	return tab
}

// expect checks the events since the last call, and returns them.
func (tab *openTab) expect(texts ...string) string {
	tab.t.Helper()
	synctest.Wait()
	tab.mu.Lock()
	defer tab.mu.Unlock()
	got := tab.text.String()
	tab.text.Reset()
	for _, text := range texts {
		if !strings.Contains(got, text) {
			tab.t.Errorf("no %q in the events:\n%s", text, got)
		}
	}
	return got
}
