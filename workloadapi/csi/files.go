package csi

import (
	"bytes"
	"context"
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

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/files"
)

const (
	jwtPrefix       = "jwt-"
	federatedPrefix = "bundle-"
	fetchLimit      = 10 * time.Second // for the JWT-SVIDs of one volume
	retryFirst      = time.Second
	retryAtMost     = time.Minute
	checkClockEvery = 30 * time.Second // timers stop while the machine sleeps, and ignore changes of the clock
)

// keeper keeps the files of one volume up to date with its identity. If the identity is withdrawn, the files stay
// usable until they expire, just like an SVID that a program got from the socket. Only files.SPIFFELayout empties
// them.
type keeper struct {
	v          *volume
	dir        *files.Directory
	source     workloadapi.Source
	log        *slog.Logger
	now        func() time.Time
	minRetry   time.Duration // after the first failure; it doubles up to retryAtMost
	clockEvery time.Duration // how often to check the wall clock, and to compare the files with the disk

	cancel context.CancelFunc
	wg     sync.WaitGroup
	first  chan struct{} // closed once all files are there

	mu       sync.Mutex
	update   *identity.Update // the newest
	watchErr error            // why the stream of updates has ended
	writeErr error            // why the files are out of date
	denial   error            // set if the members have denied the identity since update
	wake     retry.Signal     // tells write that update has changed
	again    retry.Signal     // ends the backoff of watch early
}

// start keeps the files until stop.
func (k *keeper) start(ctx context.Context) {
	ctx, k.cancel = context.WithCancel(ctx)
	k.log = k.log.With("namespace", k.v.Pod.Namespace, "pod", k.v.Pod.Name, "volume", k.v.Volume)
	k.dir.Log = k.log
	k.first, k.wake, k.again = make(chan struct{}), retry.NewSignal(), retry.NewSignal()
	k.wg.Go(func() { k.watch(unreported(ctx)) })
	k.wg.Go(func() { k.write(ctx) })
}

// unreported hides the tasks of ctx from the agent's supervisor. It is for following what a pod is given, which fails
// for as long as the members deny that pod. Such a decision is no fault of the agent, and an outage shows in the
// agent's readiness.
func unreported(ctx context.Context) context.Context { return new(task.Supervisor).Context(ctx) }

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
		return fmt.Errorf("%w: cannot write the volume's files: %w", identity.ErrUnavailable, err)
	}
	return fmt.Errorf("%w: the volume's files could not be written in time. The kubelet retries the mount "+
		"automatically", identity.ErrUnavailable)
}

// recordWrite stores err in writeErr, and returns it.
func (k *keeper) recordWrite(err error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.writeErr = err
	return err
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
	task.Task{
		Name: "follow a volume's identity", Log: k.log,
		Message: "cannot get the SVID for a volume's files: trying again",
		Backoff: retry.Backoff{Min: k.minRetry, Max: retryAtMost}, Wake: k.again,
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		err := k.source.Updates(ctx, k.v.attest, func(u *identity.Update) error {
			healthy()
			k.mu.Lock()
			defer k.mu.Unlock()
			k.update, k.watchErr, k.denial = u, nil, nil
			k.wake.Notify()
			return nil
		})

		k.mu.Lock()
		defer k.mu.Unlock()
		k.watchErr = err
		if errors.Is(err, identity.ErrDenied) {
			k.denial = err
			k.wake.Notify()
		}
		return err
	})
}

// write writes the updates that watch receives, and renews the JWT-SVIDs. Only a failed write is a failure of the
// agent. A JWT-SVID that the pod does not get is not, for the reasons given at unreported.
func (k *keeper) write(ctx context.Context) {
	const failed = "a volume's files could not be renewed: trying again"
	var held []identity.JWTSVID // indexed like the volume's JWTs; an empty element is missing
	var beside []byte           // the X.509-SVID with which all of them were last fetched
	var done bool
	backoff := retry.Backoff{Min: k.minRetry, Max: retryAtMost}
	save := task.Task{Name: "write a volume's files", Log: k.log, Message: failed, Backoff: backoff, Wake: k.wake}
	save.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		k.mu.Lock()
		u, denial := k.update, k.denial
		k.mu.Unlock()
		if k.v.Layout == files.SPIFFELayout && errors.Is(denial, errcode.ErrDecided) {
			_, err := k.dir.Redact()
			return task.OnWake, err
		}
		if u == nil || len(u.SVIDs) == 0 || denial != nil { // the files of a withdrawn identity are not restored
			return task.OnWake, nil
		}
		var due time.Time // when the first JWT-SVID is to be renewed
		var unfetched, unwritten error
		if len(k.v.JWTs) > 0 {
			// A new X.509-SVID may replace a revoked one. If not, the agent answers with the same tokens.
			chain := slices.Concat(u.SVIDs[0].Chain...)
			held, due, unfetched = k.renewJWTs(ctx, u.SVIDs[0].ID, held, !bytes.Equal(chain, beside))
			if unfetched == nil {
				beside = chain
			}
		}
		if unfetched == nil || done { // the first write is all or nothing; later a failed JWT does not delay the rest
			if unwritten = k.publish(u, held); unwritten == nil && !done {
				done = true
				close(k.first)
			}
		}
		err := k.recordWrite(errors.Join(unfetched, unwritten))
		if unwritten != nil || ctx.Err() != nil {
			return 0, err
		}
		if unfetched != nil {
			k.log.Warn(failed, "error", unfetched)
			return backoff.Next(), nil
		}
		backoff.Reset()
		if due.IsZero() {
			return k.clockEvery, nil
		}
		return min(max(due.Sub(k.now()), time.Second), k.clockEvery), nil
	})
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

// secretMode returns the mode, the owner and the group of files with keys, tokens and secrets.
//
// Any process that reaches the volume can get the same from the socket, so the mode adds no protection. With a group
// (the pod's fsGroup) it is 0640, because some programs check the mode of their key. Without a group it is 0644, or a
// pod that does not run as root could not read the files. With an owner it is 0600, which libpq demands of a password
// file.
func (w *wanted) secretMode() (mode os.FileMode, uid, gid int) {
	mode = 0o644
	if w.Group != nil {
		mode, gid = 0o640, *w.Group
	}
	if w.Owner != nil {
		mode, uid = 0o600, *w.Owner
	}
	return mode, uid, gid
}

// publish writes all files as one generation, unless the newest one has them already.
func (k *keeper) publish(u *identity.Update, jwts []identity.JWTSVID) error {
	mode, uid, gid := k.v.secretMode()
	list, err := k.x509Files(u, mode)
	if err != nil {
		return err
	}
	for i := range jwts {
		if jwts[i].Token != "" {
			list = append(list, files.File{Name: jwtPrefix + k.v.JWTs[i].Name, Data: []byte(jwts[i].Token), Mode: mode})
		}
	}

	for i := range list {
		list[i].UID, list[i].GID = uid, gid
		defer clear(list[i].Data)
	}
	slices.SortFunc(list, func(a, b files.File) int { return strings.Compare(a.Name, b.Name) })
	_, err = k.dir.Sync(list)
	return err
}

// x509Files returns the key, the chain and the bundles in the volume's layout.
func (k *keeper) x509Files(u *identity.Update, keyMode os.FileMode) ([]files.File, error) {
	svid := &u.SVIDs[0]
	bundle := u.Bundles[svid.ID.TrustDomain()]
	if bundle == nil || len(svid.Chain) == 0 || len(svid.Key) == 0 {
		return nil, fmt.Errorf("cannot write the SVID of %s to the volume, because the agent's copy is incomplete "+
			"(expected a private key, certificate chain and trust bundle)", svid.ID)
	}
	if k.v.Layout == files.SPIFFELayout {
		return k.dir.CredentialFolder(svid, u.Bundles, keyMode, true) // members never answer to a part of a pod's facts
	}

	names := k.v.Names.orDefaults()
	list := []files.File{
		{Name: names.Key, Data: pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: svid.Key}), Mode: keyMode},
		{Name: names.Cert, Data: certfile.PEM(svid.Chain), Mode: 0o644},
		{Name: names.Bundle, Data: certfile.PEM(bundle.X509), Mode: 0o644},
	}
	for td, b := range u.Bundles { // one file per federated trust domain: bundles are never merged
		if td != svid.ID.TrustDomain() && len(b.X509) > 0 {
			name := federatedPrefix + td.Name() + ".pem"
			list = append(list, files.File{Name: name, Data: certfile.PEM(b.X509), Mode: 0o644})
		}
	}
	return list, nil
}
