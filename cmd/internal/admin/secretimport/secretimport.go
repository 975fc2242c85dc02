// Package secretimport compares the secrets of a file with those of a member, and writes the difference.
package secretimport

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/admin/secretfile"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretexpiry"
)

// What an import does with a secret.
const (
	Create    = "create"
	Overwrite = "overwrite"
	Keep      = "keep"      // it exists, and was not compared
	Unchanged = "unchanged" // it has this value already
)

// writers is how many puts run at once, so that the members can flush them together.
const writers = 8

// expiryTolerance is how far two expiries may differ and count as the same. A put sends a TTL, not a time.
const expiryTolerance = time.Minute

// Step is what an import does with one secret.
type Step struct {
	Name   string `json:"name"`
	Action string `json:"action"`
	Bytes  int    `json:"bytes"`
	// Expires is the secret's expiry after the import. It is zero if there is none.
	Expires time.Time `json:"expires_at,omitzero"`

	value []byte
	after uint64        // the newest version when the plan was made
	ttl   time.Duration // the importer's TTL or the previous version's lifetime, if Expires comes from that
	kept  bool          // ttl is the previous version's lifetime
}

// KeptLifetime returns the lifetime that the new version takes from the previous one, or zero.
func (s Step) KeptLifetime() time.Duration {
	if !s.kept {
		return 0
	}
	return s.ttl
}

func (s Step) writes() bool { return s.Action == Create || s.Action == Overwrite }

// lifetime is the TTL with which to write the version now. It is zero if the version never expires.
func (s Step) lifetime() time.Duration {
	if s.ttl > 0 || s.Expires.IsZero() {
		return s.ttl
	}
	return max(time.Second, time.Until(s.Expires))
}

// InheritsShortLife reports whether the step writes a version whose expiry in the file is too near for an alert.
func (s Step) InheritsShortLife() bool {
	return s.writes() && s.ttl == 0 && secretexpiry.LosesAlert(s.lifetime())
}

// ExpiresEarly reports whether the import leaves the secret with less than the TTL, because the stored version stays or
// the file has an earlier expiry.
func (s Step) ExpiresEarly(ttl time.Duration) bool {
	getsTTL := s.writes() && s.ttl > 0
	return ttl > 0 && !getsTTL && !s.Expires.IsZero() && time.Until(s.Expires) < ttl-expiryTolerance
}

// changesExpiry reports whether the stored secret needs a new version even if it has the right value. A TTL is only an
// upper limit, because each repeated import would otherwise add a version.
func (s Step) changesExpiry(old *adminv1.SecretInfo) bool {
	if s.Expires.IsZero() {
		return false
	}
	if old.ExpiresAt == nil {
		return true
	}

	excess := old.ExpiresAt.AsTime().Sub(s.Expires)
	return excess > expiryTolerance || (s.ttl == 0 && excess < -expiryTolerance)
}

// Importer writes secrets to a member.
type Importer struct {
	Client adminv1.SecretsClient
	// TTL is the longest lifetime of the new versions, or zero for no limit.
	TTL time.Duration
	// NoExpiry makes a new version permanent if the file gives it no expiry. Otherwise it keeps the previous version's
	// lifetime, like a put.
	NoExpiry bool
	// Limit sets the deadline of each call.
	Limit client.Limit
	// Progress begins a stage of so many steps. at counts those that are done, and end ends the stage.
	Progress func(stage string, steps int) (at func(done int), end func())
}

// Plan decides what to do with each secret. They are sorted by name.
func (im Importer) Plan(ctx context.Context, secrets []secretfile.Secret, replace bool) ([]Step, error) {
	steps := make([]Step, 0, len(secrets))
	if len(secrets) == 0 {
		return steps, nil
	}
	folder, _ := path.Split(secrets[0].Name)
	for !strings.HasPrefix(secrets[len(secrets)-1].Name, folder) {
		folder, _ = path.Split(strings.TrimSuffix(folder, "/"))
	}
	listed, err := client.ListSecrets(ctx, im.Limit, im.Client, folder)
	if err != nil {
		return nil, err
	}
	existing := map[string]*adminv1.SecretInfo{}
	for _, s := range listed {
		existing[s.Name] = s
	}
	total := len(listed)
	at, end := im.Progress("comparing", len(secrets))
	defer end()
	for i, s := range secrets {
		at(i)
		old := existing[s.Name]
		st := Step{Name: s.Name, Bytes: len(s.Value), Expires: s.Expires, value: s.Value, after: old.GetVersion()}
		if secretexpiry.Exceeds(st.lifetime(), im.TTL) {
			st.ttl, st.Expires = im.TTL, time.Now().Add(im.TTL).UTC().Truncate(time.Second)
		}

		switch {
		case old == nil:
			st.Action = Create
			total++
		case !replace:
			st.Action = Keep
		case old.Expired, st.changesExpiry(old):
			st.Action = Overwrite
		default:
			got, err := client.Call(ctx, im.Limit, im.Client.GetSecret, &secretv1.GetRequest{Name: s.Name})
			if err != nil {
				return nil, within(err, "nothing was written, because "+s.Name+" could not be compared with the "+
					"stored secret")
			}
			if st.Action, st.after = Overwrite, got.Version; bytes.Equal(got.Value, s.Value) {
				st.Action = Unchanged
			}
			clear(got.Value)
		}
		switch {
		case !st.writes():
			st.Expires = api.TimeFromWire(old.ExpiresAt)
		case st.Expires.IsZero() && old.GetExpiresAt() != nil && !im.NoExpiry:
			st.ttl, st.kept = old.ExpiresAt.AsTime().Sub(old.CreatedAt.AsTime()).Round(time.Second), true
			st.Expires = time.Now().Add(st.ttl).UTC().Truncate(time.Second)
		}
		steps = append(steps, st)
	}
	if total > secret.MaxSecrets {
		return nil, fmt.Errorf("%w: the import would result in at least %d secrets, and the limit is %d. Nothing was "+
			"written",
			identity.ErrExhausted, total, secret.MaxSecrets)
	}
	return steps, nil
}

// Write names the version that the plan saw, so that it never overwrites what somebody stored in between.
func (im Importer) Write(ctx context.Context, steps []Step) error {
	done, all, err := im.each(ctx, "importing", steps, func(req *secretv1.PutRequest) error {
		_, err := client.Call(ctx, im.Limit, im.Client.PutSecret, req)
		return err
	})
	if done == 0 && status.Code(err) == codes.InvalidArgument { // the first put runs alone, and was rejected
		return within(err, "nothing was written")
	}
	if err != nil {
		return within(err, fmt.Sprintf("at least %d of %d secrets were written, so repeat the import for the rest",
			done, all))
	}
	return nil
}

// Try fails if the member would refuse one of the puts of Write.
func (im Importer) Try(ctx context.Context, preview adminv1.PreviewClient, steps []Step) error {
	_, _, err := im.each(ctx, "trying", steps, func(req *secretv1.PutRequest) error {
		raw, err := proto.Marshal(req)
		if err != nil {
			return err
		}
		defer clear(raw)
		_, err = client.Call(ctx, im.Limit, preview.Try,
			&adminv1.TryRequest{Method: adminv1.Secrets_PutSecret_FullMethodName, Request: raw})
		return err
	})
	return err
}

// each calls put for the steps that change something, and counts the calls that succeeded.
func (im Importer) each(ctx context.Context, stage string, steps []Step,
	put func(*secretv1.PutRequest) error) (done, all int, _ error) {
	steps = slices.DeleteFunc(slices.Clone(steps), func(s Step) bool { return !s.writes() })
	if len(steps) == 0 {
		return 0, 0, nil
	}
	at, end := im.Progress(stage, len(steps))
	defer end()

	var written atomic.Int64
	write := func(s Step) error {
		ttl := int64(s.lifetime() / time.Second)
		req := &secretv1.PutRequest{Name: s.Name, Value: s.value, IfVersion: &s.after, TtlSeconds: ttl}
		req.NoExpiry = s.Expires.IsZero()
		if err := put(req); err != nil {
			return within(err, stage+" "+s.Name)
		}
		written.Add(1)
		return nil
	}

	// The version that lasts longest goes first and alone, so that nothing is written if it exceeds max_secret_ttl.
	longest := 0
	for i, s := range steps {
		if secretexpiry.Exceeds(s.lifetime(), steps[longest].lifetime()) {
			longest = i
		}
	}
	steps[0], steps[longest] = steps[longest], steps[0]
	if err := write(steps[0]); err != nil {
		return 0, len(steps), err
	}

	// After a failure no put begins, but those under way may finish.
	group, failed := errgroup.WithContext(ctx)
	group.SetLimit(writers)
	for _, s := range steps[1:] {
		if failed.Err() != nil {
			break
		}
		at(int(written.Load()))
		group.Go(func() error { return write(s) })
	}
	err := group.Wait()
	if done = int(written.Load()); done < len(steps) {
		err = cmp.Or(err, ctx.Err())
	}
	return done, len(steps), err
}

// within adds to the message of a member's error, and keeps its code and details.
func within(err error, what string) error {
	s := status.Convert(err).Proto()
	s.Message += " (" + what + ")"
	return status.ErrorProto(s)
}
