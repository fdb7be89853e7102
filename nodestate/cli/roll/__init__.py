"""`node roll`: maintain nodes one after another."""
