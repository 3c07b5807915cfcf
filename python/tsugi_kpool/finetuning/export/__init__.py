"""What others use of an adapter: the merged model, the files of inference engines, and the upload."""
