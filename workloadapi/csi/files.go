package csi

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/files"
)

const (
	jwtPrefix       = "jwt-"
	keyFile         = "key.pem"
	fetchLimit      = 10 * time.Second // for the JWT-SVIDs of one volume
	retryFirst      = time.Second
	retryAtMost     = time.Minute
	checkClockEvery = 30 * time.Second // timers stop while the machine sleeps, and ignore changes of the clock
)

// isSecret reports whether a file's content is to be wiped.
func isSecret(name string) bool { return name == keyFile || strings.HasPrefix(name, jwtPrefix) }

// keeper keeps the files of one volume up to date with its identity. If the identity is withdrawn, the files stay
// usable until they expire, just like an SVID that a program got from the socket.
type keeper struct {
	v          *volume
	dir        string
	source     workloadapi.Source
	log        *slog.Logger
	now        func() time.Time
	minRetry   time.Duration // after the first failure; it doubles up to retryAtMost
	clockEvery time.Duration // how often to check the wall clock

	cancel context.CancelFunc
	wg     sync.WaitGroup
	first  chan struct{} // closed once all files are there

	published []byte // a hash of the newest generation; nil: unknown. Owned by write

	mu       sync.Mutex
	update   *identity.Update // the newest
	watchErr error            // why the stream of updates has ended
	writeErr error            // why the files are out of date
	wake     retry.Signal     // tells write that update has changed
	again    retry.Signal     // ends the backoff of watch early
}

// start keeps the files until stop.
func (k *keeper) start() {
	ctx, cancel := context.WithCancel(context.Background())
	k.cancel, k.first, k.wake, k.again = cancel, make(chan struct{}), retry.NewSignal(), retry.NewSignal()
	k.wg.Go(func() { k.watch(ctx) })
	k.wg.Go(func() { k.write(ctx) })
}

func (k *keeper) stop() { k.cancel(); k.wg.Wait() }

// wait returns once the files are there, or says why they are not when ctx ends.
func (k *keeper) wait(ctx context.Context) error {
	select {
	case <-k.first:
		return nil
	case <-ctx.Done():
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if err := errors.Join(k.watchErr, k.writeErr); err != nil {
		return fmt.Errorf("%w: the volume's files: %w", identity.ErrUnavailable, err)
	}
	return fmt.Errorf("%w: the volume's files could not be written in time", identity.ErrUnavailable)
}

// recordFailure logs err and stores it in watchErr or writeErr.
func (k *keeper) recordFailure(where *error, what string, err error) {
	k.log.Warn(what, "namespace", k.v.Pod.Namespace, "pod", k.v.Pod.Name, "volume", k.v.Volume, "error", err)
	k.mu.Lock()
	defer k.mu.Unlock()
	*where = err
}

// retryNow repeats any failed step at once. It is called when a newer token arrives.
func (k *keeper) retryNow() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.watchErr != nil {
		k.again.Notify()
	}
	if k.writeErr != nil {
		k.wake.Notify()
	}
}

// watch follows the identity. It retries when the identity ends, because the pod may get a new one.
func (k *keeper) watch(ctx context.Context) {
	backoff := retry.Backoff{Min: k.minRetry, Max: retryAtMost}
	for {
		err := k.source.Updates(ctx, k.v.attest, func(u *identity.Update) error {
			k.mu.Lock()
			defer k.mu.Unlock()
			k.update, k.watchErr = u, nil
			backoff.Reset()
			k.wake.Notify()
			return nil
		})
		if ctx.Err() != nil {
			return
		}
		k.recordFailure(&k.watchErr, "the identity for a volume's files ended: asking again", err)
		if !retry.SleepOrWake(ctx, backoff.Next(), k.again) || ctx.Err() != nil {
			return
		}
	}
}

// write writes the updates that watch receives, and renews the JWT-SVIDs.
func (k *keeper) write(ctx context.Context) {
	timer := time.NewTimer(time.Hour)
	timer.Stop()
	defer timer.Stop()
	var held []identity.JWTSVID // indexed like the volume's JWTs; an empty element is missing
	var beside []byte           // the X.509-SVID with which all of them were last fetched
	var done bool
	var due time.Time // when the first of them is to be renewed
	backoff := retry.Backoff{Min: k.minRetry, Max: retryAtMost}
	for {
		select {
		case <-ctx.Done():
			return
		case <-k.wake:
		case <-timer.C:
			if left := due.Sub(k.now()); left > 0 {
				timer.Reset(min(left, k.clockEvery))
				continue
			}
		}
		k.mu.Lock()
		u := k.update
		k.mu.Unlock()
		if u == nil || len(u.SVIDs) == 0 {
			continue
		}
		var err error
		if len(k.v.JWTs) > 0 {
			// A new X.509-SVID may replace a revoked one. If not, the agent answers with the same tokens.
			chain := slices.Concat(u.SVIDs[0].Chain...)
			if held, due, err = k.renewJWTs(ctx, u.SVIDs[0].ID, held, !bytes.Equal(chain, beside)); err == nil {
				beside = chain
			}
		}
		if err == nil || done { // the first write is all or nothing; later a failed JWT does not delay the rest
			if werr := k.publish(u, held); werr != nil {
				err = errors.Join(err, werr)
			} else if err == nil && !done {
				done = true
				close(k.first)
			}
		}
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			k.recordFailure(&k.writeErr, "a volume's files could not be renewed: trying again", err)
			due = time.Time{}
			timer.Reset(backoff.Next())
			continue
		}
		backoff.Reset()
		k.mu.Lock()
		k.writeErr = nil
		k.mu.Unlock()
		if !due.IsZero() {
			timer.Reset(min(max(due.Sub(k.now()), time.Second), k.clockEvery))
		}
	}
}

// renewJWTs fetches the ID's JWT-SVIDs that are past half of their lifetime, or all, and returns when the next one is
// due. If one fails, it still returns the others.
func (k *keeper) renewJWTs(ctx context.Context, id spiffeid.ID,
	held []identity.JWTSVID, all bool) ([]identity.JWTSVID, time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchLimit)
	defer cancel()
	out := make([]identity.JWTSVID, len(k.v.JWTs))
	var next time.Time
	var errs []error
	for i, j := range k.v.JWTs {
		if len(held) > i && held[i].ID == id {
			out[i] = held[i]
		}
		if half := halfLife(&out[i]); all || out[i].Token == "" || !k.now().Before(half) {
			got, err := k.source.FetchJWT(ctx, k.v.attest, []string{j.Audience}, id)
			if err == nil && len(got) == 0 {
				err = fmt.Errorf("%w: no JWT-SVID", identity.ErrUnavailable)
			}
			if err != nil {
				errs = append(errs, fmt.Errorf("fetching the JWT-SVID for %s: %w", jwtPrefix+j.Name, err))
				continue
			}
			out[i] = got[0]
		}
		if half := halfLife(&out[i]); next.IsZero() || half.Before(next) {
			next = half
		}
	}
	return out, next, errors.Join(errs...)
}

func halfLife(s *identity.JWTSVID) time.Time { return s.IssuedAt.Add(s.ExpiresAt.Sub(s.IssuedAt) / 2) }

// secretMode returns the mode and the group of files with keys, tokens and secrets.
//
// Any process that reaches the volume can get the same from the socket, so the mode adds no protection. With a group
// (the pod's fsGroup) it is 0640, because some programs check the mode of their key. Without a group it is 0644, or a
// pod that does not run as root could not read the files.
func (w *wanted) secretMode() (mode os.FileMode, gid int) {
	if w.Group != nil {
		return 0o640, *w.Group
	}
	return 0o644, 0
}

// publish writes all files as one generation, unless the newest one has them already.
func (k *keeper) publish(u *identity.Update, jwts []identity.JWTSVID) error {
	mode, gid := k.v.secretMode()
	svid := &u.SVIDs[0]
	bundle := u.Bundles[svid.ID.TrustDomain()]
	if bundle == nil || len(svid.Chain) == 0 || len(svid.Key) == 0 {
		return fmt.Errorf("the identity %s lacks its key, chain or bundle", svid.ID)
	}
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: svid.Key})
	defer clear(key)
	list := []files.File{
		{Name: keyFile, Data: key, Mode: mode, GID: gid},
		{Name: "svid.pem", Data: certificates(svid.Chain), Mode: 0o644, GID: gid},
		{Name: "bundle.pem", Data: certificates(bundle.X509), Mode: 0o644, GID: gid},
	}
	for td, b := range u.Bundles { // one file per federated trust domain: bundles are never merged
		if td != svid.ID.TrustDomain() && len(b.X509) > 0 {
			list = append(list, files.File{
				Name: "bundle-" + td.Name() + ".pem", Data: certificates(b.X509), Mode: 0o644, GID: gid,
			})
		}
	}
	for i := range jwts {
		if jwts[i].Token != "" {
			list = append(list, files.File{
				Name: jwtPrefix + k.v.JWTs[i].Name, Data: []byte(jwts[i].Token), Mode: mode, GID: gid,
			})
		}
	}
	slices.SortFunc(list, func(a, b files.File) int { return strings.Compare(a.Name, b.Name) })
	h := sha256.New()
	for _, f := range list {
		fmt.Fprintf(h, "%q %d\n", f.Name, len(f.Data))
		h.Write(f.Data)
	}
	sum := h.Sum(nil)
	if bytes.Equal(sum, k.published) {
		return nil
	}
	k.published = nil // a failure may leave either generation
	if err := files.Publish(k.dir, list); err != nil {
		return err
	}
	k.published = sum
	return nil
}

func certificates(ders [][]byte) []byte {
	var out []byte
	for _, der := range ders {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return out
}
