package node

import (
	"log/slog"
	"os"
	"strconv"

	"countersign.io/countersign/internal/telemetry/health"
)

// ownNotifier returns nil if systemd has started another process than this one. Start scripts run proxy and files
// beside a program, and they must not report that program's service as ready or as stopping.
func ownNotifier(log *slog.Logger) *health.Notifier {
	if pid := os.Getenv("SYSTEMD_EXEC_PID"); pid != "" && pid != strconv.Itoa(os.Getpid()) {
		return nil
	}
	return health.NewNotifier(os.Getenv("NOTIFY_SOCKET"), log)
}
