package failures

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/checks/recentuse"
)

// This file has the failures that the commands proxy, files and exec report of themselves. Any process with an SVID can
// send such a report about its own SPIFFE ID. It therefore chooses only a cause from this table, and a name that is
// shown in quotes. The member's own clock decides whether the failure lasts.

// advice words one cause. The verb in problem stands for the name.
type advice struct{ problem, remedy string }

var reportedCauses = map[selfreport.Cause]advice{
	selfreport.Settings: {"does not start, because the settings of %s are invalid", "correct them"},
	selfreport.Unreadable: {
		"does not start, because it cannot read the file %s",
		"create that file, let the command's user read it, or correct its path",
	},
	selfreport.OtherIdentity: {
		"is configured for the SPIFFE ID %s, which it does not have",
		"correct the ID in the command's settings, or the workload's entry",
	},
	selfreport.DiskFull: {"cannot write its files in %s, because the file system is full", "free some space there"},
	selfreport.NotWritable: {
		"cannot write its files in %s, because it lacks the permission, or the file system is read-only",
		"let the command's user write to that directory, and set the files' owner",
	},
	selfreport.Write: {"cannot write its files in %s", "check that the path is a directory that can be written"},

	selfreport.Reload: {
		"has written new files to %s, but the reload of their program fails",
		"start the program, or correct the reload's command, signal or PID file, before the old certificate expires",
	},
	selfreport.Owner: {
		"cannot write its files in %s, because their owner or group was not found",
		"create the user or the group, or correct its name in the configuration",
	},
	selfreport.AwaitOwner: {
		"waits to write its files in %s, because their owner or group was not found, as with an idle dynamic user",
		"create the user or the group, or correct its name in the configuration",
	},
	selfreport.Federation: {
		"lacks a bundle for its files in %s, because its entry does not federate with that trust domain",
		"add the trust domain to the entry (--federates-with), or correct its name in the configuration",
	},
	selfreport.Token: {"cannot get a JWT-SVID for its files in %s", "check the file's audience and the entry"},
	selfreport.Format: {
		"cannot create its files in %s, because key_form does not fit its key, or password_file is unusable",
		"correct that setting or the password's file",
	},

	selfreport.SecretDenied: {
		"is denied the secret %s", "let a policy allow the workload to read it, or correct the secret's name",
	},
	selfreport.SecretMissing: {
		"needs the secret %s, which was not found or has expired", "put the secret, or correct its name",
	},
	selfreport.SecretUnavailable: {"gets no value for the secret %s", "see the findings about secrets and databases"},
	selfreport.SecretField: {
		"cannot select %s, because the secret's value has no such field",
		"put a JSON value that has the field, roll the secret back, or correct the field's name",
	},
	selfreport.SecretValue: {
		"cannot put the value of the secret %s into its variable or template",
		"roll the secret back, or pass it with --secret-file",
	},
	selfreport.Program: {"cannot start its program %s", "check that the program exists and is executable"},

	selfreport.Listen: {
		"does not start, because it cannot listen on %s",
		"stop the process that has the address, or choose an address that the command's user may listen on",
	},
	selfreport.Accept: {
		"cannot accept connections on %s", "raise the proxy's limit of open files (ulimit -n, or LimitNOFILE)",
	},
	selfreport.OtherUser: {
		"refuses callers on %s, because their local user is not allowed",
		"find the caller's uid after \"refused a caller\" in the proxy's log, and add it with --allow-user if that " +
			"user may use the workload's identity",
	},
	selfreport.UnknownUser: {
		"drops what callers send to %s, because its proxy cannot look up their user, as when they close at once",
		"listen on unix:/PATH instead of TCP, or admit every user with --same-user=false",
	},
	selfreport.ProgramDown: {
		"takes no calls, because the program behind its proxy does not answer at %s",
		"start that program, or correct the address that its proxy forwards to (--inbound)",
	},
	selfreport.Hosts: {
		"cannot resolve a host name in its annotation %s",
		"write full names there, because search domains do not apply, and check the pod's DNS server",
	},
	selfreport.Intentions: {
		"has a proxy that gets no intentions that it can use%.0s", "read the log of its agent, and restart the proxy",
	},

	selfreport.RouteUnresolved: {
		"cannot call %s, because the host name does not resolve", "correct the name in --outbound, or its DNS record",
	},
	selfreport.RouteRefused: {
		"cannot call %s, because nothing listens at that address",
		"start the destination's proxy, or correct the address in --outbound",
	},
	selfreport.RouteUnreachable: {
		"cannot call %s, because that address cannot be reached",
		"check the address in --outbound, and the firewalls and routes on the way",
	},
	selfreport.RouteReset: {
		"cannot call %s, because the destination resets the connection, as a proxy does while its program is down",
		"start the destination's program, or correct the address that its proxy forwards to (--inbound)",
	},
	selfreport.RouteHandshake: {
		"cannot call %s, because the TLS handshake fails",
		"check that the address in --outbound is that of the destination's proxy, and that both clocks are correct",
	},
	selfreport.RouteOtherID: {
		"cannot call %s, because the destination at that address has another SPIFFE ID",
		"correct the SPIFFE ID or the address in --outbound, or the destination's entry",
	},
}

// noteReport ignores a cause that only a later release knows.
func (f *Failing) noteReport(id, agent string, report selfreport.Report) {
	if _, isKnown := reportedCauses[report.Cause]; !isKnown {
		return
	}

	use := recentuse.Use{Kind: recentuse.Report, By: id, Of: agent, Detail: string(report.Cause) + " " + report.Name}
	if !report.Ended {
		f.add(&run{use: use, times: []time.Time{f.cfg.Now()}, cause: causeReported, agent: agent})
		return
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	f.reported.remove(use)
}

// failsToStart reports whether a command with the SPIFFE ID has lately exited at its start. Its agent has never seen a
// proxy of it run, but somebody wants one to, so it counts as crashed.
func (f *Failing) failsToStart(id string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	causes := []selfreport.Cause{selfreport.Settings, selfreport.Unreadable, selfreport.Listen, selfreport.Program}
	return slices.ContainsFunc(f.reported.bySource[id], func(u recentuse.Use) bool {
		r := f.reported.runs[u]
		return slices.Contains(causes, r.report().Cause) && goesOn(r.times, f.cfg.Now())
	})
}

// report returns the zero value unless the run is that of a report.
func (r *run) report() selfreport.Report {
	if r.use.Kind != recentuse.Report {
		return selfreport.Report{}
	}
	cause, name, _ := strings.Cut(r.use.Detail, " ")
	return selfreport.Report{Cause: selfreport.Cause(cause), Name: name}
}

// attempt returns what the workload tries to do. For a report about a secret or a route, that is the read or the call,
// so that the same denies, revocations and repairs apply to it.
func (r *run) attempt() recentuse.Use {
	switch report := r.report(); report.Cause {
	case selfreport.SecretDenied, selfreport.SecretMissing, selfreport.SecretUnavailable, selfreport.SecretField,
		selfreport.SecretValue:
		name, _, _ := strings.Cut(report.Name, "#")
		return recentuse.Use{Kind: recentuse.Secret, By: r.use.By, Of: name}
	case selfreport.RouteUnresolved, selfreport.RouteRefused, selfreport.RouteUnreachable, selfreport.RouteHandshake,
		selfreport.RouteReset, selfreport.RouteOtherID:
		if _, to, _ := strings.Cut(report.Name, ","); isID(to) {
			return recentuse.Use{Kind: recentuse.Pair, By: r.use.By, Of: to}
		}
	case selfreport.OtherIdentity:
		return recentuse.Use{Kind: recentuse.Report, By: r.use.By, Of: report.Name}
	}
	return r.use
}

// isReportRepaired reports whether the state has changed so that the command's next attempt may work.
func (f *Failing) isReportRepaired(r *run) bool {
	u := r.attempt()
	switch r.report().Cause {
	case selfreport.SecretDenied, selfreport.SecretMissing:
		return r.blocked && f.cfg.HasSecret([]string{u.By}, u.Of)
	case selfreport.SecretField, selfreport.SecretValue:
		// The secret's own metadata must not tell a workload's team anything about a secret that it may not read.
		if secret.Reserved(u.Of) || !f.cfg.HasSecret([]string{u.By}, u.Of) {
			return false
		}
		stored, err := f.cfg.State.Secret(u.Of)
		return err == nil && stored.Newest().CreatedAt.After(r.last())
	}
	return false
}

func (r reader) describeReport(h *harm) wording {
	report, u := h.report(), h.attempt()
	words, isKnown := reportedCauses[report.Cause]
	if !isKnown { // it comes from a member of a later release
		words = advice{"fails at %s", "fix the cause"}
	}

	who := "the workload"
	if h.agent != "" { // package checks hides another team's agent
		who += " on the node of agent " + h.agent
	}
	out := wording{
		subject: place.General("workload " + u.By),
		problem: fmt.Sprintf("%s %s. It has reported that for %s", who, fmt.Sprintf(words.problem, quote(report.Name)),
			prose.Duration(r.now.Sub(h.since))),
		remedy:  words.remedy + ". The log of its countersign-agent command has the error",
		command: showIdentity(u.By),
	}
	if u.Kind == recentuse.Secret {
		out.cause = finding.OriginOf(topic{u.By, u.Of}.causeKey())
	}
	return out
}
