package files

import (
	"fmt"
	"syscall"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
)

func TestCausesOfAFoldersErrors(t *testing.T) {
	both := func(a, b error) error { return fmt.Errorf("%w: %w", a, b) }
	for _, c := range []struct {
		err   error
		owner ownership
		want  selfreport.Cause
	}{
		{err: nil},
		{err: errWaiting},
		{err: errEnded, want: selfreport.OtherIdentity},
		{err: both(errWriting, syscall.ENOSPC), want: selfreport.DiskFull},
		{err: both(errWriting, syscall.EACCES), want: selfreport.NotWritable},
		{err: both(errWriting, syscall.ENOTDIR), want: selfreport.Write},
		{err: errNotFederated, want: selfreport.Federation},
		{err: both(errNoToken, identity.ErrInvalid), want: selfreport.Token},
		{err: identity.ErrInvalid, want: selfreport.Format},
		{err: errNoOwner, owner: ownership{err: errNoOwner}, want: selfreport.AwaitOwner},
		{err: errNoOwner, owner: ownership{err: errNoOwner, known: true}, want: selfreport.Owner},
		{err: errNoOwner, owner: ownership{err: errNoOwner, uid: firstDynamicID}},
	} {
		k := &keeper{folder: &folder{Path: "/run/web", Identity: "spiffe://example.org/web"}, owner: c.owner}
		if got := k.failureOf(c.err); got.Cause != c.want {
			t.Errorf("the error %v is reported as %+v, want the cause %q", c.err, got, c.want)
		}
	}
}
