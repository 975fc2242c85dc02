package agent

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// verdictWait is how long a new connection of a broker waits for a member's answer.
	verdictWait = 5 * time.Second
	// verdictPause is the delay before the next member is asked.
	verdictPause = time.Second
	// maxVerdicts bounds the SVIDs of brokers that are remembered.
	maxVerdicts = 1024
)

var errNoVerdict = fmt.Errorf("%w: no member has confirmed the broker's SVID yet. Try again when the agent is "+
	"connected to a member",
	identity.ErrUnavailable)

// brokerVerdicts asks the members whether brokers' SVIDs count.
type brokerVerdicts struct {
	withMembers func(ctx context.Context, away func(error), use func(context.Context, grpc.ClientConnInterface))
	holds       func(der []byte) bool // whether this agent serves the SVID to a workload

	mu sync.Mutex
	// lasting holds, by the hash of the SVID, the verdicts that do not go out of date while nobody watches: refusals,
	// and those on minted SVIDs.
	lasting map[[sha256.Size]byte]error
}

// watch is broker.Config.Watch. While no member answers, the last answer on this connection stands. A new connection is
// then served only with a lasting verdict, or with an SVID that this agent holds, because members withdraw those.
func (b *brokerVerdicts) watch(ctx context.Context, chain []*x509.Certificate, tell func(error)) {
	req := &nodev1.WatchBrokerRequest{Leaf: chain[0].Raw}
	if len(chain) > 1 {
		req.Issuer = chain[1].Raw
	}
	key, minted := sha256.Sum256(req.GetLeaf()), identity.BasisOfSerial(chain[0].SerialNumber) == identity.Basis{}
	var confirmed atomic.Bool
	tellLast := func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		verdict, ok := b.lasting[key]
		if !ok && !confirmed.Load() && !b.holds(req.GetLeaf()) {
			verdict = errNoVerdict
		}
		tell(verdict)
	}
	answered := func(refusal error) {
		doubt := errors.Is(refusal, identity.ErrUnavailable)
		if confirmed.Store(refusal == nil); !doubt && (refusal != nil || minted) {
			b.remember(key, refusal)
		}
		tellLast()
	}
	defer time.AfterFunc(verdictWait, tellLast).Stop()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	b.withMembers(ctx, func(error) { tellLast() }, func(ctx context.Context, conn grpc.ClientConnInterface) {
		stream, err := nodev1.NewBrokersClient(conn).WatchBroker(ctx, req)
		for err == nil {
			var m *nodev1.BrokerVerdict
			if m, err = stream.Recv(); err != nil {
				break
			}
			var refusal error
			if m.GetRefusal() != nil {
				refusal = api.ErrorFromWire(m.GetRefusal())
			}
			if answered(refusal); refusal != nil && !errors.Is(refusal, identity.ErrUnavailable) {
				cancel()
			}
		}
		retry.Sleep(ctx, verdictPause)
	})
}

// remember never replaces a refusal, which is final.
func (b *brokerVerdicts) remember(key [sha256.Size]byte, verdict error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	earlier, known := b.lasting[key]
	if b.lasting == nil || !known && len(b.lasting) >= maxVerdicts {
		b.lasting = map[[sha256.Size]byte]error{}
	}
	if earlier == nil {
		b.lasting[key] = verdict
	}
}
