"""From an example to its tokens: chat templates, trained spans and their store."""
