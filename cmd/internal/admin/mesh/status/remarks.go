package status

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh"
)

// This file words the doubts and the notes, and decides nothing.

// about returns one remark about the distinct names, or none if there are no names.
func about(names []string, remark func(names []string) string) []string {
	if len(names) == 0 {
		return nil
	}
	return []string{remark(slices.Compact(slices.Sorted(slices.Values(names))))}
}

const (
	doubtOfNoRecords    = "the namespace's proxies have reported no traffic. Allowed calls appear within two minutes"
	doubtOfYoungRecords = "the traffic records have only just started. Allowed calls appear within two minutes"
	doubtOfShortWindow  = "with --since below 1h, connections that stay open may be missing"
	doubtOfGaps         = "some data from the members is missing (see \"Gaps\" below)"
)

func doubtOfStrays(ids []string) string {
	return "pods of an unknown namespace had plaintext connections. In \"countersign intention traffic\", look for " +
		few(ids)
}

func doubtOfRecentPlaintext(callers []string) string {
	return "cannot tell yet whether the plaintext calls of " + few(callers) + " have ended with the rollout. Run " +
		"this command again in two minutes"
}

func doubtOfRoute(calls []string) string {
	return "cannot tell whether these plaintext callers dial a load balancer or a node port, because they have made " +
		"no such call with mutual TLS yet: " + strings.Join(calls, ", ") + ". Make sure that each uses the " +
		"Service's DNS name, restart it, and wait for its next call. If it will not call again, exclude its calls " +
		"with a shorter --since"
}

func doubtOfCallback(service, purpose string) string {
	return fmt.Sprintf("the API server calls Service %s for %s, but the Service has no pods. Its pods will need the "+
		"annotation %s", service, purpose, mesh.AnnotationPermissive)
}

func doubtOfOutcome(caller string) string {
	return "cannot tell whether restricted egress would let " + caller + " call outside the mesh, because a shadow " +
		"intention applies or there were too many destinations to record"
}

func doubtOfUnrecorded(workloads []string) string {
	return "the calls of " + few(workloads) + " are not recorded without the proxy. A Job gets the proxy at its " +
		"next run. If it will not run again, exclude its last run with a shorter --since"
}

func doubtOfUnknownIDs(callers []string) string {
	return "the member does not know the SPIFFE ID of " + strings.Join(callers, ", ") + ", whose next call with " +
		"mutual TLS needs an intention. For a Job, create the intention and wait for its next run. If the caller is " +
		"gone for good, exclude its calls with a shorter --since"
}

// noteOfForgottenJobs takes the zero time if the member does not say since when it remembers Jobs.
func noteOfForgottenJobs(since, now time.Time) string {
	when := "before the member's last start"
	if !since.IsZero() {
		when = "more than " + prose.Ago(since, now)
	}
	return "Jobs may be missing, because the member does not remember those that ended " + when + ". Before you " +
		"rely on step 2, wait until each CronJob has run again, or check its annotations yourself"
}

func noteOfEarlierJobs(jobs []string) string {
	return "the last run of " + few(jobs) + " is older than --since, so the verdicts do not cover it. For a Job " +
		"that will run again, use a longer --since"
}

func noteOfOptOut(workload string, u Unmeshed) string {
	return fmt.Sprintf("%s has %s out of the mesh (%s). Strict mode and intentions do not protect such pods",
		workload, prose.Count(u.Count, "pod that opts", "pods that opt"), few(u.Pods))
}

func noteOfWideIntention(calls []string) string {
	return "before you delete the intention that allows the whole trust domain, allow or deny these plaintext " +
		"callers, which \"countersign intention generate\" only suggests: " + strings.Join(calls, ", ")
}

func noteOfLeftovers(callers []string) string {
	return strings.Join(callers, ", ") + " may still hold plaintext connections from the rollout, which strict mode " +
		"closes. Restart these callers first, unless you have done so since the rollout"
}

func noteOfOtherAddresses(callers []string) string {
	return "some addresses that " + few(callers) + " called are not known to belong to a name in " +
		mesh.AnnotationOutsideHosts + ". If those calls are older than the annotation, wait until your least " +
		"frequent job has run again, and then set --since to leave them out"
}

func noteOfEgressLabel(value string) string {
	return "the label " + mesh.EgressLabel + " has the value " + value +
		", so strict mode restricts egress. Only the " +
		"value permissive has an effect"
}
