package lookup

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
)

const (
	inMesh  = meshv1.Destination_KIND_MESH
	outside = meshv1.Destination_KIND_OUTSIDE
	refused = meshv1.Destination_KIND_REFUSED
)

func key(n int) mesh.Key {
	return mesh.Key{Dialled: netip.AddrPortFrom(netip.MustParseAddr("10.0.0.1"), uint16(n))}
}

func answer(kind meshv1.Destination_Kind, name string) *meshv1.Answer {
	return &meshv1.Answer{About: &meshv1.Answer_Destination{Destination: &meshv1.Destination{Kind: kind, Name: name}}}
}

func stale(a *meshv1.Answer) *meshv1.Answer { a.Stale = true; return a }

// member is a Source that gives one answer to all keys. A stream watches each key once.
type member struct {
	mu       sync.Mutex
	answer   *meshv1.Answer
	watchers map[mesh.Key]func()
}

func newMember(a *meshv1.Answer) *member { return &member{answer: a, watchers: map[mesh.Key]func(){}} }

func (m *member) Watch(k mesh.Key, changed func()) func() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watchers[k] = changed
	return func() { m.mu.Lock(); defer m.mu.Unlock(); delete(m.watchers, k) }
}

func (m *member) Answer(mesh.Key) *meshv1.Answer { m.mu.Lock(); defer m.mu.Unlock(); return m.answer }

func (m *member) set(a *meshv1.Answer) {
	m.mu.Lock()
	m.answer = a
	for _, changed := range m.watchers {
		changed()
	}
	m.mu.Unlock()
	synctest.Wait()
}

func (m *member) watched() int {
	synctest.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.watchers)
}

// end is one end of a stream without buffers.
type end[In, Out any] struct {
	ctx context.Context
	in  chan *In
	out chan *Out
}

func (e end[In, Out]) Recv() (*In, error) {
	select {
	case m := <-e.in:
		return m, nil
	case <-e.ctx.Done():
		return nil, context.Cause(e.ctx)
	}
}

func (e end[In, Out]) Send(m *Out) error {
	select {
	case e.out <- m:
		return nil
	case <-e.ctx.Done():
		return context.Cause(e.ctx)
	}
}

type serverEnd struct {
	grpc.ServerStream
	end[meshv1.ResolveRequest, meshv1.ResolveResponse]
}

func (s serverEnd) Context() context.Context { return s.ctx }

type clientEnd struct {
	grpc.ClientStream
	end[meshv1.ResolveResponse, meshv1.ResolveRequest]
}

type upstream struct {
	source  Source
	maxKeys int
}

func (u upstream) Resolve(ctx context.Context, _ ...grpc.CallOption) (meshv1.Directory_ResolveClient, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	var s serverEnd
	var c clientEnd
	s.ctx, s.in, s.out = ctx, make(chan *meshv1.ResolveRequest), make(chan *meshv1.ResolveResponse)
	c.ctx, c.in, c.out = ctx, s.out, s.in
	go func() { cancel(Serve(s, u.source, u.maxKeys)) }()
	return c, nil
}

func newCache(maxKeys int) *Cache[*string] {
	return NewCache(maxKeys, func(a *meshv1.Answer) *string { return proto.String(a.GetDestination().GetName()) })
}

type withoutProblem struct{ *member }

func (withoutProblem) Cause() (<-chan struct{}, error) { return nil, nil }

// connect lets the cache follow a source. The stream must last until the result is called, or the test ends.
func connect[T any](t *testing.T, c *Cache[T], source Source) (disconnect func()) {
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		if err := c.Follow(ctx, upstream{source, c.maxKeys}); ctx.Err() == nil {
			t.Errorf("the stream ended: %v", err)
		}
	}()
	synctest.Wait()
	return func() { cancel(); synctest.Wait() }
}

// expect takes "" for no answer.
func expect(t *testing.T, c *Cache[*string], k mesh.Key, want string) *string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()
	got, err := c.Get(ctx, k, nil)
	if (err != nil) != (want == "") || err == nil && *got != want {
		t.Fatalf("%s: got %v, %v; want %q", k, c.Answer(k), err, want)
	}
	synctest.Wait()
	return got
}

func TestServeRefuses(t *testing.T) {
	for want, watch := range map[codes.Code][]string{
		codes.InvalidArgument:   {key(1).String(), "dialled/10.0.0.1:080"},
		codes.ResourceExhausted: {key(1).String(), key(1).String(), key(2).String(), key(3).String()},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := newMember(nil)
			s, _ := upstream{m, 2}.Resolve(t.Context())
			_ = s.Send(&meshv1.ResolveRequest{Watch: watch})
			if _, err := s.Recv(); status.Code(err) != want || m.watched() != 0 {
				t.Errorf("%v, want %v; %d keys are still watched", err, want, m.watched())
			}
		})
	}
}

func TestServeSendsOnlyNews(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, watch := newMember(nil), &meshv1.ResolveRequest{Watch: []string{key(1).String()}}
		s, _ := upstream{m, 1}.Resolve(t.Context())
		next := func(want string) {
			t.Helper()
			if r, err := s.Recv(); err != nil || r.Answers[0].GetDestination().GetName() != want {
				t.Fatalf("%v, %v; want %s", r, err, want)
			}
		}
		_ = s.Send(watch)
		for i := range 100 { // the reader is slow
			m.set(answer(inMesh, fmt.Sprint(i)))
		}
		next("0")
		next("99")
		m.set(answer(inMesh, "99"))
		m.set(answer(inMesh, "new"))
		next("new")
		_ = s.Send(watch)
		next("new")
		_ = s.Send(&meshv1.ResolveRequest{Watch: []string{key(2).String()}, Forget: watch.Watch})
		next("new")
	})
}

func TestServeBoundsMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMember(answer(inMesh, strings.Repeat("x", batchBytes)))
		s, _ := upstream{m, 2}.Resolve(t.Context())
		_ = s.Send(&meshv1.ResolveRequest{Watch: []string{key(1).String(), key(2).String()}})
		for range 2 {
			if r, _ := s.Recv(); len(r.Answers) != 1 || r.Answers[0].GetDestination().GetKind() != inMesh {
				t.Fatalf("%.200v, want one whole answer", r)
			}
		}
		m.set(answer(outside, strings.Repeat("x", maxAnswerBytes)))
		if r, _ := s.Recv(); r.Answers[0].GetDestination().GetKind() != refused {
			t.Fatalf("%.200v, want a refusal", r)
		}
	})
}

func TestChainThroughOutages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, agent, proxy := newMember(answer(inMesh, "a")), NewCache[struct{}](64, nil), newCache(16)
		leaveAgent := connect(t, proxy, agent)
		select {
		case <-agent.Needed():
			t.Fatal("a stream is needed before any question")
		default:
		}
		leaveMember := connect(t, agent, m)
		first := expect(t, proxy, key(1), "a")
		m.set(stale(answer(outside, "stale")))
		expect(t, proxy, key(1), "a")
		expect(t, proxy, key(2), "stale")

		leaveMember()
		agent.SetProblem("no member")
		time.Sleep(3 * sweepEvery)
		expect(t, proxy, key(1), "a")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := proxy.Get(ctx, key(3), nil)
		if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "no member") {
			t.Errorf("an unknown key: %v", err)
		}

		// A restarted agent knows nothing, and then reaches a member that has lost its watch.
		leaveAgent()
		agent = NewCache[struct{}](64, nil)
		connect(t, proxy, agent)
		time.Sleep(3 * sweepEvery)
		connect(t, agent, withoutProblem{m})
		time.Sleep(3 * sweepEvery)
		if problem, _ := proxy.Problem(); problem != "" {
			t.Errorf("the problem stays: %s", problem)
		}
		m.set(answer(inMesh, "a"))
		if expect(t, proxy, key(1), "a") != first {
			t.Error("the same answer was converted twice")
		}
		expect(t, proxy, key(3), "a")

		go m.set(answer(inMesh, "b"))
		if got, _ := proxy.Get(t.Context(), key(1), func(v *string) bool { return v != first }); *got != "b" {
			t.Errorf("waiting for a newer answer gave %s", *got)
		}
		time.Sleep(time.Second)
	})
}

func TestMemberThatLags(t *testing.T) {
	for _, catchesUp := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			c := newCache(16)
			leave := connect(t, c, newMember(answer(inMesh, "tls")))
			expect(t, c, key(1), "tls")
			leave()
			m, want := newMember(answer(outside, "plain")), "plain"
			connect(t, c, m)
			expect(t, c, key(1), "tls")
			if catchesUp {
				m.set(answer(inMesh, "tls"))
				want = "tls"
			}
			time.Sleep(settleTime + time.Second)
			expect(t, c, key(1), want)
			m.set(answer(outside, "later"))
			expect(t, c, key(1), "later")
		})
	}
}

func TestEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, c := newMember(answer(inMesh, "a")), newCache(16)
		connect(t, c, m)
		defer c.Watch(key(1), func() {})()
		for i := 3; i < 100; i++ {
			expect(t, c, key(2), "a")
			expect(t, c, key(i), "a")
		}
		if c.Answer(key(1)) == nil || c.Answer(key(2)) == nil || c.Answer(key(3)) != nil || m.watched() != 12 {
			t.Errorf("want the watched and the recent keys; have %d, the member %d", c.Len(), m.watched())
		}
		time.Sleep(2*sweepEvery + time.Second)
		if c.Answer(key(1)) == nil || m.watched() != 1 {
			t.Errorf("want only the watched key, have %d", m.watched())
		}
	})
}

func TestInventedKeysEvictNoRealOne(t *testing.T) {
	for _, invented := range []*meshv1.Answer{nil, answer(refused, "no")} {
		synctest.Test(t, func(t *testing.T) {
			m, c := newMember(answer(inMesh, "a")), newCache(16)
			connect(t, c, m)
			expect(t, c, key(1), "a")
			m.mu.Lock()
			m.answer = invented // only for new keys, because nobody is told
			m.mu.Unlock()
			var stops []func()
			for i := 2; i < 1000; i++ { // more at once than the stream may watch
				stop, _ := c.watch(key(i), func() {}) // as Get does
				stops = append(stops, stop)
			}
			if m.watched() != 16 {
				t.Errorf("the member watches %d keys", m.watched())
			}
			for _, stop := range stops {
				stop()
				stop()
			}
			if _, err := c.Get(t.Context(), mesh.Key{Export: "not a name"}, nil); err == nil {
				t.Error("a malformed key was answered")
			}
			if expect(t, c, key(1), "a"); c.Len() != 3 || m.watched() != 3 {
				t.Errorf("%d keys are left, at the member %d", c.Len(), m.watched())
			}
		})
	}
}

func TestWatchedKeysDisplaceIdleOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, c := newMember(answer(inMesh, "a")), newCache(16)
		connect(t, c, m)
		for i := range 12 {
			expect(t, c, key(100+i), "a")
		}
		m.mu.Lock()
		m.answer = answer(refused, "no")
		m.mu.Unlock()
		var stop func()
		for i := range 16 {
			stop = c.Watch(key(i), func() {})
			expect(t, c, key(i), "no")
		}
		if c.Overfull() {
			t.Error("overfull, although all are answered")
		}
		c.Watch(key(16), func() {})
		if !c.Overfull() {
			t.Error("not overfull, although a key waits")
		}
		stop()
		expect(t, c, key(16), "no")
	})
}

// A restarted agent speaks of its problem long before it has answers.
func TestSettlingBeginsWithTheAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		agent, proxy := NewCache[struct{}](64, nil), newCache(16)
		leave := connect(t, proxy, newMember(answer(inMesh, "tls")))
		expect(t, proxy, key(1), "tls")
		leave()
		agent.SetProblem("no member")
		connect(t, proxy, agent)
		time.Sleep(2 * settleTime)
		connect(t, agent, newMember(answer(outside, "plain")))
		expect(t, proxy, key(1), "tls")
	})
}

func TestProblemEndsWithoutAQuestion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCache(16)
		c.SetProblem("no stream")
		connect(t, c, newCache(16))
		if problem, _ := c.Problem(); problem != "" {
			t.Errorf("the problem stays: %s", problem)
		}
	})
}

func TestHitIsFree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, k := newCache(16), key(1)
		connect(t, c, newMember(answer(inMesh, "a")))
		expect(t, c, k, "a")
		k.Dialled = netip.MustParseAddrPort("[::ffff:10.0.0.1]:1")
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		if n := testing.AllocsPerRun(100, func() {
			if _, err := c.Get(ended, k, nil); err != nil {
				t.Fatal(err)
			}
		}); n > 0 {
			t.Errorf("%v allocations", n)
		}
	})
}

func TestALaggingMemberDoesNotOpenEgress(t *testing.T) {
	of := func(strict, permissiveEgress bool) *meshv1.Answer {
		ns := &meshv1.Namespace{Strict: strict, PermissiveEgress: permissiveEgress}
		return &meshv1.Answer{About: &meshv1.Answer_Namespace{Namespace: ns}}
	}
	weakestFirst := []*meshv1.Answer{of(false, false), of(true, true), of(true, false)}
	for i, cached := range weakestFirst {
		for j, next := range weakestFirst {
			if got := weakens(cached, next); got != (j < i) {
				t.Errorf("after %v, %v is held back: %t, want %t", cached, next, got, j < i)
			}
		}
	}
}
