package service

import "context"

// Timer is the name of a systemd timer, with its suffix.
type Timer string

// Loaded reports whether the timer is installed, and not masked.
func (t Timer) Loaded(ctx context.Context) bool { return show(ctx, string(t))["LoadState"] == "loaded" }

// Start enables and starts the timer, and reports whether either was necessary.
func (t Timer) Start(ctx context.Context) (changed bool, err error) {
	if u := show(ctx, string(t)); u["ActiveState"] == "active" && u["UnitFileState"] == "enabled" {
		return false, nil
	}
	return true, control(ctx, string(t), "enable", "--now")
}
