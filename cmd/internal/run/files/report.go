package files

import (
	"cmp"
	"errors"
	"path/filepath"

	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
)

// report tells the agent what is wrong with the folder after an update that has ended with err.
func (k *keeper) report(err error) {
	k.reports.Set("files "+k.label(), k.failureOf(err))

	var reload reporter.Failure
	if k.reloads.failing() {
		reload = reporter.Failure{Cause: selfreport.Reload, Name: k.label(), ID: k.id.String()}
	}
	k.reports.Set("reload "+k.label(), reload)
}

func (k *keeper) failureOf(err error) reporter.Failure {
	f := reporter.Failure{Name: k.label(), ID: cmp.Or(k.Identity, k.id.String())}
	switch {
	case err == nil:
		return reporter.Failure{}
	case errors.Is(err, errEnded):
		f.Cause, f.Name = selfreport.OtherIdentity, cmp.Or(k.Identity, "with the hint "+k.Hint)
		if k.Identity == "" && k.Hint == "" { // the process has no identity at all, which the members see themselves
			return reporter.Failure{}
		}
	case errors.Is(err, errNoOwner) && (isDynamic(uint32(k.owner.uid)) || isDynamic(uint32(k.owner.gid))):
		return reporter.Failure{} // such a user exists only while its service runs
	case errors.Is(err, errNoOwner) && !k.once && !k.hadLastingOwner():
		f.Cause = selfreport.AwaitOwner
	case k.owner.err != nil:
		f.Cause = selfreport.Owner
	case errors.Is(err, errWaiting):
		return reporter.Failure{}
	case errors.Is(err, errWriting):
		f.Cause = reporter.CauseOfWrite(err)
	case errors.Is(err, errNotFederated):
		f.Cause = selfreport.Federation
	case errors.Is(err, errNoToken):
		f.Cause = selfreport.Token
	case errors.Is(err, identity.ErrInvalid):
		f.Cause = selfreport.Format
	default:
		f.Cause = reporter.CauseOfWrite(err)
	}
	return f
}

// hadLastingOwner reports whether this run or an earlier one has found an owner that is no dynamic user.
func (k *keeper) hadLastingOwner() bool {
	for _, f := range k.Files {
		if !mayHaveDynamicOwner(filepath.Join(k.Path, f.Name)) {
			return true
		}
	}
	return k.owner.known
}
