package store

import (
	"fmt"
)

// handler checks and applies one type of command.
type handler struct {
	level uint32 // that the command needs
	// check says whether this version understands the data: an error wraps errUnknownCommand.
	check func(c command) error
	apply func(a *applier, c command) (any, error)
}

// handle makes the handler of a command whose data is a T. An error of f that wraps an identity sentinel is a refusal;
// any other is a fault of this member.
func handle[T any](level uint32, f func(*applier, *T) (any, error)) handler {
	decode := func(c command) (*T, error) {
		data := new(T)
		err := decodeStrict(c.Data, data)
		if d, ok := any(data).(interface{ known() error }); err == nil && ok {
			err = d.known()
		}
		if err != nil {
			return nil, fmt.Errorf("%w (%s: %v)", errUnknownCommand, c.Type, err)
		}
		return data, nil
	}
	return handler{
		level: level,
		check: func(c command) error { _, err := decode(c); return err },
		apply: func(a *applier, c command) (any, error) {
			data, err := decode(c)
			if err == nil {
				err = needLevel(a.level, level, c.Type)
			}
			if err != nil {
				return nil, err
			}
			return f(a, data)
		},
	}
}

// handlerOf looks up a command in handlers, and then among those that the tables' declarations provide.
func handlerOf(typ string) (handler, bool) {
	switch typ {
	case conditional:
		return handle(level4, (*applier).applyConditional), true
	case transaction:
		return handle(level4, (*applier).applyTransaction), true
	case stageTransaction:
		return handle(level4, (*applier).stageTransaction), true
	}
	h, ok := handlers[typ]
	for i := 0; !ok && i < len(tables); i++ {
		h, ok = tables[i].handler(typ)
	}
	return h, ok
}

// decode finds the handler of a command.
func decode(raw []byte) (command, handler, error) {
	c, err := decodeCommand(raw)
	if err != nil {
		return c, handler{}, err
	}
	h, ok := handlerOf(c.Type)
	if !ok {
		return c, handler{}, fmt.Errorf("%w (command %q)", errUnknownCommand, c.Type)
	}
	return c, h, nil
}

// Check returns an error if this version does not understand a command. The leader calls it before it appends a command
// to the log, where an unknown one would stop every member of this version.
func Check(cmd []byte) error {
	if len(cmd) > maxCommandBytes {
		return fmt.Errorf("the change is too large for this release (%d bytes, the limit is %d): %w",
			len(cmd), maxCommandBytes, errUnknownCommand)
	}
	c, h, err := decode(cmd)
	if err != nil {
		return err
	}
	return h.check(c)
}
