package check

import "countersign.io/countersign/internal/text/prose"

// LastLine gives the verdict, and says what was examined. It is empty if neither the cluster nor the machine was,
// because the error that says why is then the verdict.
func (r *Report) LastLine() string {
	switch {
	case r.Member == "" && r.ExaminedMachine:
		return r.machineSummary() + ". Examined: only this machine and its agent, not the cluster"
	case r.Member == "":
		return ""
	case r.ExaminedMachine:
		return r.Summary() + ". Examined: cluster " + r.TrustDomain + " and this machine"
	case r.TrustDomain != "":
		return r.Summary() + ". Examined: cluster " + r.TrustDomain
	}
	return r.Summary()
}

// machineSummary never says "Healthy", so that neither a person nor a script takes it for the cluster's verdict.
func (r *Report) machineSummary() string {
	line := "No problems found"
	if r.Verdict() != nil {
		line = "Needs attention: " + r.counts(Error, Warning, Notice)
	} else if r.count(Notice) > 0 {
		line = "No errors or warnings, " + r.counts(Notice)
	}

	if r.Ignored > 0 {
		line += " (" + prose.Count(r.Ignored, "finding", "findings") + " ignored)"
	}
	return line
}
