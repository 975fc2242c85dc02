package directory

import (
	"slices"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// maxJobs bounds the Jobs that a namespace remembers.
const maxJobs = 256

// finishedJob is the last pod of a Job or CronJob.
type finishedJob struct {
	pod
	ended time.Time
}

// rememberJob keeps the latest pod of each Job or CronJob. The watch has only unfinished pods, but an admin needs to
// know between two runs which ID a Job has, and whether it had the proxy. No answer to a proxy uses these pods.
func (ns *namespace) rememberJob(p *pod, now time.Time) {
	if !p.job || p.node == "" {
		return
	}
	if i := slices.IndexFunc(ns.jobs, func(o finishedJob) bool { return o.workload == p.workload }); i >= 0 {
		if ns.jobs[i].created > p.created {
			return
		}
		ns.jobs = slices.Delete(ns.jobs, i, i+1)
	}
	if len(ns.jobs) == maxJobs {
		ns.forgot = ns.jobs[0].ended
		ns.jobs = slices.Delete(ns.jobs, 0, 1)
	}
	ns.jobs = append(ns.jobs, finishedJob{pod{podSpec: p.podSpec, ids: p.ids}, now})
}

// jobsSince returns the time before which a Job of the namespace may have ended without being remembered.
func (v *view) jobsSince(ns *namespace) time.Time {
	if ns.forgot.After(v.podsSince) {
		return ns.forgot
	}
	return v.podsSince
}

// describeFinished returns the Jobs that do not run now, with the IDs that today's entries would give them. If the
// entries need facts that went away with the pod, such as its labels, a Job has the IDs that it last had.
func (v *view) describeFinished(ns *namespace, running map[string][]*pod) (out []*adminv1.MeshWorkload) {
	for _, last := range ns.jobs {
		if running[last.workload] != nil {
			continue
		}
		if ids, _, decided := v.expectedIDs(&last.pod); decided {
			last.ids = ids
		}
		w := v.describeWorkload(ns, []*pod{&last.pod})
		w.Unready, w.FinishedAt = nil, api.TimeToWire(last.ended)
		out = append(out, w)
	}
	return out
}
