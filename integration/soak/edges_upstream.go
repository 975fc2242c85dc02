package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"time"
)

// upstream is a company's PKI in files, above the trust domain: a root, and an issuing CA.
type upstream struct {
	*edges
	root, issuing *signer
}

func newUpstream(e *edges) (*upstream, error) {
	u := &upstream{edges: e}
	return u, u.newRoot()
}

// newRoot replaces the whole PKI. In half of the cases the old root stays in the file until it expires, as countersign
// check advises.
func (u *upstream) newRoot() error {
	root, err := u.sign(nil, "upstream root", u.life(600, 900), nil)
	if err != nil {
		return err
	}
	before := u.root
	u.root = root
	if before == nil || u.r.IntN(2) == 0 {
		err = u.put("roots.pem", certificates(root))
	} else {
		err = u.put("roots.pem", certificates(root, before))
		u.worry(&concern{
			what: "a root that has ended, in the upstream's file", says: named(before, " expired at"),
			due:  before.NotAfter.Add(time.Hour),
			mend: func(context.Context) error { return u.put("roots.pem", certificates(u.root)) },
		})
	}
	u.ends("the upstream's root", root, func(ctx context.Context) error {
		return errors.Join(u.newRoot(), u.rotate(ctx))
	})
	return errors.Join(err, u.newIssuing())
}

// newIssuing replaces the CA that signs the cluster's authorities.
func (u *upstream) newIssuing() error {
	s, err := u.sign(u.root, "upstream issuing", u.life(200, 400), nil)
	if err != nil {
		return err
	}
	u.issuing = s
	u.ends("what the upstream signs with", s, func(ctx context.Context) error {
		return errors.Join(u.renew(), u.rotate(ctx))
	})
	return u.putPair("chain", s)
}

// rotate has the next authority made at once.
func (u *upstream) rotate(ctx context.Context) error {
	_, err := u.w.admin(ctx, "bundle", "rotate", "--kind", "x509", "--ack-deadline", "10s")
	if err != nil && strings.Contains(err.Error(), "in progress") {
		return nil
	}
	return err
}

// over reports whether the issuing CA has expired.
func (u *upstream) over() bool { return u != nil && u.w.now().After(u.issuing.NotAfter) }

// renew replaces the issuing CA, and also the root if it would expire first.
func (u *upstream) renew() error {
	if u.root.NotAfter.Sub(u.w.now()) < 400*day {
		return u.newRoot()
	}
	return u.newIssuing()
}

// lose has the upstream sign nothing until an operator gives it its key again.
func (u *upstream) lose() error {
	u.worry(&concern{
		what: "the upstream, which has lost its key", due: u.w.now(),
		says: regexp.MustCompile(`the upstream CA('s roots)? has been failing`),
		mend: func(context.Context) error { return u.putPair("chain", u.issuing) },
	})
	if err := os.Remove(u.file("chain.key")); err != nil {
		return fmt.Errorf("taking the upstream's key away: %w", err)
	}
	return nil
}
