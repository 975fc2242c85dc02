// Package harness holds what several integration suites share. A helper that only one suite uses belongs in that suite.
//
// A suite calls [Main], and each test builds one of these fixtures, which ends with the test:
//
//   - [NewWorld]: members and agents as real processes on loopback.
//   - [NewAccessWorld], [NewBroker]: the same, prepared for proxies or for secrets.
//   - [NewPlace]: the directories and configuration of a member that has not started yet.
//   - [NewKubeAPI]: a Kubernetes API server without a kubelet.
//   - [BootMachine]: a machine with a real systemd, for the packages.
//   - [RunPlan], [Terminal]: shells that run the command lines of the manual.
//
// [StartNode] starts a whole Kubernetes node, which lives until the suite ends. A [Stage] is the chart installed on it,
// and a [Play] is one test's namespace there.
package harness
