package lookup

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
)

// Cache holds answers, each also in the form T that its user needs. Follow keeps them current. Without a stream they
// stay as they are. It is safe for concurrent use.
//
// A key that somebody watches or waits for is kept. Of the others, the least recently used go first. Keys that stand
// for nothing have a small share of their own, because strangers can invent any number of them.
type Cache[T any] struct {
	maxKeys int
	convert func(*meshv1.Answer) T
	wake    retry.Signal // there is something to send
	recheck retry.Signal // tells LogProblems that the problem has changed
	needed  chan struct{}
	need    func() // closes needed

	mu             sync.Mutex
	entries        map[mesh.Key]*entry[T]
	real           int       // entries that stand for something, watched or not
	idle, idleVoid list.List // of the entries without watchers, the most recently used first
	problem        error
	problemChanged retry.Broadcast

	// The state of the stream.
	toAsk    map[*entry[T]]struct{}
	toForget []string
	toNote   []*meshv1.ImportCall
	asked    int // never more than maxKeys; further keys wait in toAsk
}

type entry[T any] struct {
	key      mesh.Key
	created  time.Time
	answer   *meshv1.Answer // nil: unknown
	value    T
	held     *meshv1.Answer // see settleTime
	watchers map[*func()]struct{}
	place    *list.Element // in idle or idleVoid, while there are no watchers
	used     bool          // since the last sweep
	asked    bool          // on the present stream
	current  bool          // the present stream has answered, and the member had its watch

	noted map[uint32]time.Time // when each outcome of a call was last passed on, since the answer changed
}

// void reports whether the key stands for nothing, as far as is known.
func (e *entry[T]) void() bool {
	return e.answer == nil || e.answer.GetDestination().GetKind() == meshv1.Destination_KIND_REFUSED ||
		e.answer.GetSource() != nil && e.answer.GetSource().GetName() == ""
}

// NewCache starts nothing. maxKeys is what the other end lets a stream watch. convert is called once for each new
// answer, and must not change it. If it is nil, Get returns zero values.
func NewCache[T any](maxKeys int, convert func(*meshv1.Answer) T) *Cache[T] {
	c := &Cache[T]{
		maxKeys: maxKeys, convert: convert, wake: retry.NewSignal(), needed: make(chan struct{}),
		entries: map[mesh.Key]*entry[T]{}, toAsk: map[*entry[T]]struct{}{}, recheck: retry.NewSignal(),
	}
	c.need = sync.OnceFunc(func() { close(c.needed) })
	return c
}

// Needed is closed at the first question. Until then no stream is needed.
func (c *Cache[T]) Needed() <-chan struct{} { return c.needed }

// Len returns the number of keys.
func (c *Cache[T]) Len() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.entries)
}

// Problem returns why answers are missing, or "", and a channel that is closed when that may have changed.
func (c *Cache[T]) Problem() (string, <-chan struct{}) {
	changed, problem := c.Cause()
	return textOf(problem), changed
}

// Cause is Problem as an error, which is nil if there is no problem. The error keeps the code that it arrived with.
func (c *Cache[T]) Cause() (changed <-chan struct{}, problem error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.problemChanged.Changed(), c.problem
}

func textOf(problem error) string {
	if problem == nil {
		return ""
	}
	return problem.Error()
}

func sameProblem(a, b error) bool { return textOf(a) == textOf(b) && errcode.Of(a) == errcode.Of(b) }

// SetProblem says why there is no stream. The next stream replaces it.
func (c *Cache[T]) SetProblem(problem string) { c.setProblem("", problem) }

// SetCause is SetProblem for an error, whose code it keeps.
func (c *Cache[T]) SetCause(problem error) { c.setProblem(errcode.Of(problem), textOf(problem)) }

func (c *Cache[T]) setProblem(code, text string) {
	problem := errcode.Received(code, identity.Printable(fmt.Sprintf("%.1000s", text)))
	c.mu.Lock()
	defer c.mu.Unlock()
	if !sameProblem(problem, c.problem) {
		c.problem = problem
		c.problemChanged.Notify()
		c.recheck.Notify()
	}
}

// LogProblems logs each change of the problem until ctx ends. A problem that lasts counts as a failing task. Calls must
// not overlap.
func (c *Cache[T]) LogProblems(ctx context.Context, log *slog.Logger) {
	task.Task{
		Name: "follow the mesh's directory", ReportedBy: "the note that the directory gives no new answers",
		Log: log, Message: "the mesh's directory (service discovery) is not being updated, so only cached addresses " +
			"work", Wake: c.recheck,
	}.Every(ctx, task.OnWake, func(context.Context) error {
		if problem, _ := c.Problem(); problem != "" {
			return errors.New(problem)
		}
		return nil
	})
}

// canonical returns the key as ParseKey would.
func canonical(k mesh.Key) mesh.Key {
	k.Dialled = netip.AddrPortFrom(k.Dialled.Addr().Unmap().WithZone(""), k.Dialled.Port())
	k.Source = k.Source.Unmap().WithZone("")
	return k
}

// lapseWait is how long after the first question about a key Get waits, if a join has lapsed. A member can then only
// repeat what it knew before. The wait is shorter than the time for which a proxy holds a program's SYN, so that the
// connect fails without a retransmission.
const lapseWait = 400 * time.Millisecond

// firstAsked needs a key that is being watched.
func (c *Cache[T]) firstAsked(key mesh.Key) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.entries[key].created
}

// Get returns a cached answer at once, even if ctx has ended. Otherwise it asks, and waits until ctx ends. If accept is
// not nil, Get waits for an answer that it accepts. It does not wait for a lapsed join to be repaired.
func (c *Cache[T]) Get(ctx context.Context, key mesh.Key, accept func(T) bool) (T, error) {
	key = canonical(key)
	if v, ok := c.read(key); ok && (accept == nil || accept(v)) {
		return v, nil
	}
	var none T
	changed := retry.NewSignal()
	stop, err := c.watch(key, changed.Notify)
	if err != nil {
		return none, err
	}
	defer stop()
	var hopeless <-chan time.Time
	for {
		if v, ok := c.read(key); ok && (accept == nil || accept(v)) {
			return v, nil
		}
		problemChanged, problem := c.Cause()
		if !errors.Is(problem, errcode.ErrJoinLapsed) {
			hopeless = nil
		} else if hopeless == nil {
			hopeless = time.After(lapseWait - time.Since(c.firstAsked(key)))
		}
		select {
		case <-changed:
		case <-problemChanged:
		case <-hopeless:
			return none, fmt.Errorf("%w: the service discovery lookup failed: %w", identity.ErrUnavailable, problem)
		case <-ctx.Done():
			if problem, _ := c.Problem(); problem != "" {
				return none, fmt.Errorf("waiting for service discovery: %w: %s", ctx.Err(), problem)
			}
			return none, fmt.Errorf("waiting for service discovery: %w", ctx.Err())
		}
	}
}

func (c *Cache[T]) read(key mesh.Key) (v T, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries[key]
	if e == nil || e.answer == nil {
		return v, false
	}
	if e.used = true; e.place != nil {
		c.listOf(e).MoveToFront(e.place)
	}
	return e.value, true
}

// Answer implements Source. It does not ask.
func (c *Cache[T]) Answer(key mesh.Key) *meshv1.Answer {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e := c.entries[canonical(key)]; e != nil {
		return e.answer
	}
	return nil
}

// Watch implements Source. A call of changed that has begun may outlast stop. A malformed key is never answered.
// Unlike the keys that Get waits for, a watched key displaces any idle one.
func (c *Cache[T]) Watch(key mesh.Key, changed func()) (stop func()) {
	unwatch, err := c.watch(canonical(key), changed)
	if err != nil {
		return func() {}
	}
	c.makeRoom()
	return func() { unwatch(); c.makeRoom() }
}

func (c *Cache[T]) makeRoom() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, idle := range []*list.List{&c.idleVoid, &c.idle} {
		for len(c.entries) > c.maxKeys && idle.Len() > 0 {
			c.drop(idle.Back().Value.(*entry[T]))
		}
	}
}

// Overfull reports whether more keys are watched than a stream may ask about, so that some get no answer.
func (c *Cache[T]) Overfull() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.entries)-c.idle.Len()-c.idleVoid.Len() > c.maxKeys
}

func (c *Cache[T]) watch(key mesh.Key, changed func()) (stop func(), err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries[key]
	if e == nil {
		if _, err := mesh.ParseKey(key.String()); err != nil { // it would end the stream
			return nil, err
		}
		e = &entry[T]{key: key, created: time.Now(), watchers: map[*func()]struct{}{}}
		c.entries[key], c.toAsk[e] = e, struct{}{}
		c.need()
		c.wake.Notify()
	}
	c.unlist(e)
	e.watchers[&changed] = struct{}{}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if _, ok := e.watchers[&changed]; ok {
			delete(e.watchers, &changed)
			e.used = true
			c.enlist(e)
		}
	}, nil
}

func (c *Cache[T]) listOf(e *entry[T]) *list.List {
	if e.void() {
		return &c.idleVoid
	}
	return &c.idle
}

func (c *Cache[T]) unlist(e *entry[T]) {
	if e.place != nil {
		c.listOf(e).Remove(e.place)
		e.place = nil
	}
}

// enlist lets an entry without watchers be evicted, and evicts until an eighth of the keys is free for new questions.
func (c *Cache[T]) enlist(e *entry[T]) {
	if len(e.watchers) == 0 {
		e.place = c.listOf(e).PushFront(e)
	}
	for c.idleVoid.Len() > c.maxKeys/8 {
		c.drop(c.idleVoid.Back().Value.(*entry[T]))
	}
	for c.real > c.maxKeys*3/4 && c.idle.Len() > 0 {
		c.drop(c.idle.Back().Value.(*entry[T]))
	}
}

func (c *Cache[T]) drop(e *entry[T]) {
	c.unlist(e)
	delete(c.entries, e.key)
	delete(c.toAsk, e)
	if !e.void() {
		c.real--
	}
	if e.asked {
		c.asked--
		c.toForget = append(c.toForget, e.key.String())
		c.wake.Notify()
	}
}
