//lint:file-ignore SA1019 Only the newest Grafana reads the successor of the classic dashboard format.

package main

import (
	"fmt"

	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
)

// faultCount shows a number that is green at 0 and red above. Grafana gives "No data" the colour of the first step, so
// that step must not be green.
func faultCount(title, about, expr string) panel {
	return number(title, about, count, expr, []dashboard.Threshold{
		{Color: "text"}, {Color: "green", Value: new(0.0)}, {Color: "red", Value: new(1.0)},
	})
}

// These patterns match the jobs of the chart and the manual. The name of a PodMonitor's job begins with a namespace.
const (
	memberJobs = "countersign|(.*/)?countersign-members[^/]*"
	agentJobs  = "(.*/)?countersign-agent[^/]*"
	proxyJobs  = "(.*/)?countersign-proxy[^/]*"
)

// down is 1 for each target that does not answer, in the jobs that match the pattern or have had the gauge within a
// day. If none of a job's targets answers, only the job's name can tell what they are.
//
// The chart scrapes two ports of each proxy in one job. The named port is left out, because a dead proxy would count
// twice, and because a healthy one rejects that scrape until Prometheus is among its readers.
func down(jobs, gauge string) string {
	ours := fmt.Sprintf("(up{job=~%q} or max_over_time(%s[1d]))", jobs, gauge)
	return `(1 - (up{endpoint!="cs-proxy-named"} == 0 and on (job) ` + ours + "))"
}

// failingProcesses counts the agents or proxies that report 0 for the gauge, or are down.
func failingProcesses(jobs, title, about, gauge string) panel {
	return faultCount(title, about+" Includes those that do not answer Prometheus.",
		fmt.Sprintf("sum(1 - %s or %s)", gauge, down(jobs, gauge)))
}

// missingMembers has a result while Prometheus lacks the metrics of a member. Service discovery drops a deleted pod,
// so the query also compares the members that answer with those that the cluster has.
func missingMembers() string {
	return "(max by (job) (sum without (role) (countersign_members)) - count by (job) (countersign_ready) > 0 or " +
		down(memberJobs, "countersign_ready") + ")"
}

// memberFaults counts faults that members report. Some are known to only one member, or only to the leader, so a 0
// proves nothing unless all members answer and one of them leads.
func memberFaults(title, about, expr string) panel {
	return faultCount(title, about+"\n\nShows 0 only while all members answer and there is a leader.",
		fmt.Sprintf("%[1]s > 0 or %[1]s unless on () (%[2]s or max by (job) (countersign_leader) == 0)",
			expr, missingMembers()))
}
