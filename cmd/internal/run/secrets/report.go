package secrets

import (
	"errors"

	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/workloadapi/secrets"
)

// reportMissing tells the agent which secrets the program lacks. Without withPassing it leaves out those that may only
// be late, because the start has failed for another cause.
func (s *Supply) reportMissing(withPassing bool) {
	for _, set := range []*secrets.Set{s.env, s.folder.Set} {
		for _, name := range set.Names() {
			topic := "file " + name
			if set == s.env {
				topic = "variable " + name
			}
			if why := set.Why(name); withPassing || !secrets.Passing(why) {
				s.Reports.Set(topic, failureOf(name, why))
			}
		}
	}
}

func failureOf(name string, why error) reporter.Failure {
	f := reporter.Failure{Cause: selfreport.SecretUnavailable, Name: name}
	field, lacksField := errors.AsType[secrets.FieldError](why)
	switch {
	case why == nil:
		return reporter.Failure{}
	case lacksField:
		f.Cause, f.Name = selfreport.SecretField, field.Selector.String()
	case errors.Is(why, identity.ErrNotFound):
		f.Cause = selfreport.SecretMissing
	case errors.Is(why, identity.ErrDenied):
		f.Cause = selfreport.SecretDenied
	case errors.Is(why, identity.ErrInvalid):
		f.Cause = selfreport.SecretValue
	}
	return f
}

// reportWrite takes the outcome of an attempt to write the files. It names the parent of their directory, which is the
// same in every run.
func (s *Supply) reportWrite(err error) {
	var f reporter.Failure
	if err != nil {
		f = reporter.Failure{Cause: reporter.CauseOfWrite(err), Name: s.flags.Dir}
	}
	s.Reports.Set("files", f)
}

func (s *Supply) reportUnfit(name string) {
	s.Reports.Note("variable "+name, reporter.Failure{Cause: selfreport.SecretValue, Name: name})
}
